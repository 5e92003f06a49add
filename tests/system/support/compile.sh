#!/bin/sh
# For RUSTC_WORKSPACE_WRAPPER: compiles a crate of ours for the one build of `make check`.
#
# It runs clippy in the same pass, which adds little to its time. A finding does not stop the build, so the tests
# still run. test_clippy reads the warnings.
#
# It also optimises the libraries a little, because all tests spend their time in them. A profile of cargo cannot do
# that: it would also optimise the test programs of each package, which takes longer than it saves.
case " $* " in
*" --crate-type lib "* | *" --crate-type cdylib "*)
    set -- "$@" -Copt-level=1 -Cdebug-assertions=on -Ccodegen-units=4 -Clto=off
    ;;
esac
exec clippy-driver "$@" --cap-lints=warn
