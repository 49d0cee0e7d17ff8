"""A mock GPU: a Container Device Interface (CDI) file that presents /dev/zero as an NVIDIA card."""

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from qualification.docker.engine import ADVICE
from qualification.part import NotRun

# Both Docker and Copepod's agent read this directory.
FILE = Path("/etc/cdi/mock-gpu.json")

CARD = {"deviceNodes": [{"path": "/dev/nvidia0", "hostPath": "/dev/zero"}]}

SPECIFICATION = {
    "cdiVersion": "0.6.0",
    "kind": "nvidia.com/gpu",
    "containerEdits": {"env": ["GPU_DRIVER=mock"]},
    "devices": [{"name": name, "containerEdits": CARD} for name in ("0", "all")],
}


@contextmanager
def mock_gpu() -> Iterator[None]:
    if "COPEPOD_PRIVATE_ETC" not in os.environ:
        raise NotRun(f"it needs a private copy of /etc for {FILE}; {ADVICE}")

    FILE.parent.mkdir(exist_ok=True)
    FILE.write_text(json.dumps(SPECIFICATION))
    try:
        yield
    finally:
        FILE.unlink()
