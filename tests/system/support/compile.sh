#!/bin/sh
# Compiles a crate of this workspace for `make check`, which sets this script as RUSTC_WORKSPACE_WRAPPER.
#
# The script runs clippy in the same pass, which adds little to the time. A warning does not stop the build, so the
# tests still run. test_clippy in tests/system/source/test_rust.py then fails with the warning.
#
# The script also optimises the library crates a little, because all tests spend their time in them. A profile of
# cargo would also optimise the test programs of each package, which are large and gain little.
case " $* " in
*" --crate-type lib "* | *" --crate-type cdylib "*)
    set -- "$@" -Copt-level=1 --cfg=optimised -Cdebug-assertions=on -Ccodegen-units=4 -Clto=off
    ;;
esac
exec clippy-driver "$@" --cap-lints=warn
