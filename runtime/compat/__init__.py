"""Wrappers that keep programs written for earlier releases working.

Nothing imports this package: ``core/compat.py`` names its contents, and they are loaded
when a program uses an old name.
"""
