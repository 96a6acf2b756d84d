"""Reports, figures and tables of recorded runs and studies, and what-if predictions."""
