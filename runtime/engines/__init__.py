"""The engines that run on real processes: Ray actors, and machines connected by ZeroMQ."""
