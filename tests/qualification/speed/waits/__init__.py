"""How long a user waits for a deploy, an update, a rollback and scaling, beside Docker Compose and Swarm."""
