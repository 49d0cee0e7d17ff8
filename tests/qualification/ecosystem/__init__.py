"""Other projects' programs do their jobs in pods, before and after the leader is switched off. `run.py` is the part."""
