"""Callbacks and a strategy for the Hugging Face and Lightning trainers."""
