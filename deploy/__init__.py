"""Deployment: recipes for Slurm, systemd, Compose, Kubernetes, KubeRay and ssh, and a checker."""
