"""Deploys and file transfers from a laptop, beside Docker with a registry, Swarm or Compose."""
