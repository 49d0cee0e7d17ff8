"""A site that takes uploads, which a worker measures and a cron job removes."""
