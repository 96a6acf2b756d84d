"""Carries an unchanged script's checkpoints between the copies of its project on several hosts."""
