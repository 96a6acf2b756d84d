"""The kinds of messages on an unchanged script's links, beside those of its method's rounds."""

GREETING, FAREWELL, OPEN, CLOSE = "greeting", "farewell", "open", "close"
PARCEL = "parcel"  # of the script's own collectives
RELAY = "relay"  # a parcel that a lost machine has sent to all
LOSS = "loss"  # the machines that the sender takes for lost
NOTICE = "notice"  # of one rank's progress or buffers, or a request
WEIGHTS = "weights"  # a part of a model that a script evaluates or saves
