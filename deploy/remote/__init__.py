"""``offbeat launch --hosts``, which drives the ssh recipe and the doctor from one command."""
