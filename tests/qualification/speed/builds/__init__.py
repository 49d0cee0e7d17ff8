"""From an edit to a healthy container, beside a registry with Swarm and beside Compose."""
