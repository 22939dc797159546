#!/bin/sh
# Runs rustc for a crate of this workspace, with the counters that guide libFuzzer. Other crates stay as they are built.
case " $* " in
*" build_script_build "* | *" --print"* | *" -vV "*) exec "$@" ;;
esac
exec "$@" -Copt-level=0 -Cdebuginfo=0 -Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=3 \
    -Cllvm-args=-sanitizer-coverage-inline-8bit-counters -Cllvm-args=-sanitizer-coverage-pc-table
