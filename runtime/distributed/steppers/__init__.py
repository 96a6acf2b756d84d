"""The steppers, which implement ``optimizer.step()`` for each training method.

``base.py`` has the interface, and defines the terms that the other files use.
"""
