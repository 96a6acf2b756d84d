"""The script's thread: it joins the run, applies rounds, waits for its peers, and leaves."""
