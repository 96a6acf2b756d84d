"""What a worker is: its data, its task, its local update rule, its speed and its links."""
