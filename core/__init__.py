"""What every other package may use: errors, registries, random streams, arrays and logs.

Private. ``offbeat`` and ``offbeat.extend`` export the parts that are public.
"""
