"""Checks Copepod's controllers and scheduler against those of a real Kubernetes control plane."""
