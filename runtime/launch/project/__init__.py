"""Which files of a user's project are copied to other machines."""
