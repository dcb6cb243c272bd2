#!/usr/bin/env bash
# The swarm example of network policy on the oldest supported engine.
ENGINE=20.10 LAB_TEMPLATES='' exec bash "$(dirname "$0")/stack.sh"
