"""Runs the scenarios of the conformance suite. The README beside this package describes them."""
