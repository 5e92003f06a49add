#!/bin/sh
# For RUSTC_WORKSPACE_WRAPPER: gives counters to our own crates only, so that the others are not compiled again.
exec "$@" -Cinstrument-coverage
