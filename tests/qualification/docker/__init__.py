"""Runs the same Compose scenarios on Docker and on Copepod, and compares what containers and users see."""
