"""The parts of `./tests/qualify`."""
