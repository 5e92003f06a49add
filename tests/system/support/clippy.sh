#!/bin/sh
# For RUSTC_WORKSPACE_WRAPPER: compiles a crate and runs clippy in the same pass, which adds little to its time.
# A finding does not stop the build, so the tests still run. test_clippy reads the warnings.
exec clippy-driver "$@" --cap-lints=warn
