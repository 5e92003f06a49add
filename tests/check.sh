#!/bin/sh
# The steps of `make check`, the gate that must end within 20 minutes on two cores, and of `make check ALL=1`, the complete form.
# tests/schedule.py runs several of them at a time. Logs are in build/check.
set -eu
cd "$(dirname "$0")/.."

export CARGO=${CARGO:-cargo}
# The Python scripts must not leave their compiled form in the source tree.
export PYTHONDONTWRITEBYTECODE=1
[ "${ALL:-0}" != 0 ] || ALL=""
rm -rf build/check
mkdir -p build/check

# A run repeats the one before it. The long targets of the Makefile draw new seeds.
export CHAOS_SEED=1 CLIENT_SEED=1 CONTINUOUS_SEED=1 COPIES_SEED=1 KILL9_SEED=1 PROPTEST_RNG_SEED=1

# Clippy has a directory of its own. In the common one, it would hold the lock for minutes, for which `cargo test` and
# the scripts that call cargo would wait.
APART="--target-dir ${CARGO_TARGET_DIR:-target}/clippy"

# Settings of the steps that have a short and a long form. The script or test that reads one explains it.
if [ -n "$ALL" ]; then
    PROFILE=""
    CRASHES="CRASH_IMAGES=10000 FAULT_LIVES=2 REPAIR_SEEDS=4 SESSION_SEEDS=300 COPIES_SEEDS=30 LOST_DISKS_ROUNDS=30"
    SIM_BUILD=sim-build
    # The optimised simulators have these seeds, too.
    SKIPPED="--skip no_seed_breaks_a_promise"
    C_TESTS="C_TESTS_LONG=1"
    TORTURE="TORTURE_SECONDS=20"
    BENCHMARK="BENCHMARK_SECONDS=30"
    EXCHANGE=""
    RECOVER=""
    MIXED=""
    CHAOS="CHAOS_MINUTES=3"
    KILLS="KILL9_ROUNDS=25 KILL9_SMALL=25"
    CLIENT="CLIENT_ROUNDS=10 CLIENT_CANCELLED=2000 CLIENT_MEGABYTES=10000"
    COPIES="COPIES_KILLS=6"
    README="README_CARGO=1"
    CONTINUOUS="CONTINUOUS_SECONDS=120 CONTINUOUS_RESTORES=12"
else
    # Compiles in half the time, and on all processors.
    PROFILE="CARGO_PROFILE_RELEASE_LTO=off CARGO_PROFILE_RELEASE_CODEGEN_UNITS=16"
    PROFILE="$PROFILE CARGO_PROFILE_RELEASE_OPT_LEVEL=1 CARGO_PROFILE_RELEASE_DEBUG=false"
    CRASHES=""
    SIM_BUILD=-
    SKIPPED=""
    C_TESTS="C_TESTS_LONG=0"
    TORTURE="TORTURE_SECONDS=5"
    BENCHMARK="BENCHMARK_SECONDS=5"
    EXCHANGE="clean killed-under-writers lz4-snapshots-killed recovered-by-program"
    RECOVER="program"
    MIXED="leaders snapshots"
    CHAOS="CHAOS_MINUTES=1"
    KILLS="KILL9_ROUNDS=5 KILL9_SMALL=5"
    CLIENT=""
    COPIES="COPIES_KILLS=1"
    README=""
    CONTINUOUS="CONTINUOUS_SECONDS=20 CONTINUOUS_RESTORES=4"
fi

# step NAME SECONDS KIND NEEDS COMMAND...: runs the command, at most that long. NEEDS are the steps above it
# that must have passed, with commas between them, or "-". KIND says what it does, and so what may run beside
# it:
#   builds  compiles with the dev profile; one at a time, because cargo locks its directory
#   works   keeps a processor busy, or all of them
#   waits   for timers, disks and other processes most of the time, and then needs a processor at once
#   alone   has limits of time that only a quiet machine keeps: nothing runs beside it
# Exit code 77 means that it cannot run here; the line "skipped: " in its log says why.
step() {
    printf '%s\037' "$@"
    echo
}

# The same, only with ALL=1.
long_step() {
    [ -z "$ALL" ] || step "$@"
}

# Settings are separate words.
# shellcheck disable=SC2086
steps() {
    step format 60 works - "$CARGO" fmt --all --check
    step lint 120 works - sh tests/lint.sh
    step stage 900 works - env $PROFILE make --no-print-directory stage
    # Before the tests are compiled: it would put its own build of `dqlite` in the place of theirs, which would then be
    # compiled again.
    long_step sim-build 900 builds - sh tests/sim/build.sh build/check/sim
    step test-build 900 builds $SIM_BUILD "$CARGO" test --no-run
    # Early, because two steps wait for it. At the end, they would leave a processor idle.
    # These steps test the packaging. The others test the optimised library, so it is not optimised again.
    long_step deb 900 works - env DPKG_DEB_COMPRESSOR_LEVEL=1 CARGO_PROFILE_RELEASE_OPT_LEVEL=0 \
        CARGO_PROFILE_RELEASE_LTO=off sh debian/build.sh
    long_step deb-contents 600 works deb sh tests/packaging/contents.sh
    long_step deb-swap 900 waits deb sh tests/packaging/swap.sh
    # Tests with nodes wait most of the time, so more of them run than there are processors.
    step test 1800 works test-build env RUST_TEST_THREADS=4 $CRASHES "$CARGO" test --no-fail-fast -- $SKIPPED
    long_step rust-doc 600 builds - env RUSTDOCFLAGS="-D warnings" "$CARGO" doc --no-deps
    step clippy 600 builds - "$CARGO" clippy $APART --all-targets -- -D warnings
    # Only this build finds unused code: the tests open the inside of the library.
    step unused 300 builds - "$CARGO" clippy $APART -- -D warnings
    step client-alone 300 builds - "$CARGO" clippy $APART -p dqlite --no-default-features --features client -- -D warnings
    long_step client-tls 300 builds - "$CARGO" clippy $APART -p dqlite --no-default-features --features tls -- -D warnings
    # Optimised, all of them twice, and every planted defect.
    long_step sim 1200 works sim-build env SIM_RUNS=1000 SIM_SECONDS=60 build/check/sim --nocapture \
        --skip databases::
    # With real databases under each core.
    long_step sim-databases 1200 works sim-build env SIM_DB_RUNS=60 build/check/sim --nocapture databases::

    step c-tests 800 waits stage env $C_TESTS sh c-tests/run.sh
    step checkers 60 works - python3 tests/dropin/checkers_test.py
    # Others run beside it, so the clusters may take longer than by themselves.
    step chaos 600 waits stage env $CHAOS CHAOS_WHOLE_S=30 sh tests/dropin/chaos.sh
    long_step wipes 300 waits stage env CHAOS_MINUTES=1 CHAOS_WHOLE_S=30 CHAOS_ONLY='^(wipe|roll back) ' \
        sh tests/dropin/chaos.sh
    step abuse 200 waits stage env ABUSE_ONLY="update returning, unread" ABUSE_CLIENTS=8 ABUSE_SECONDS=2 \
        sh tests/dropin/abuse.sh
    step dropin-mixed 500 waits stage env MIXED_SCENARIOS="$MIXED" sh tests/dropin/mixed.sh
    step rust-client 400 waits stage,test-build env $CLIENT sh tests/dropin/rust_client.sh
    step c-client 300 waits stage env $CLIENT sh tests/dropin/c_client.sh
    step dropin-recover 400 waits stage env RECOVER_TOOLS="$RECOVER" sh tests/dropin/recover.sh
    step dropin-cluster 300 waits stage sh tests/dropin/cluster.sh
    step dropin-exchange 300 waits stage env EXCHANGE_STOPS="$EXCHANGE" sh tests/dropin/exchange.sh
    step dropin-full-disk 200 waits stage sh tests/dropin/full_disk.sh
    step dropin-disk-mode 300 waits stage sh tests/dropin/disk_mode.sh
    # Other C releases, with the programs of their go-dqlite: from Debian 13, and from Debian's unstable suite.
    for release in 1.18.1 1.18.7; do
        long_step "mixed-$release" 500 waits stage env PEER_RELEASE="$release" sh tests/dropin/mixed.sh
        long_step "exchange-$release" 300 waits stage env PEER_RELEASE="$release" sh tests/dropin/exchange.sh
        long_step "cluster-$release" 300 waits stage env PEER_RELEASE="$release" sh tests/dropin/cluster.sh
        long_step "abidiff-$release" 100 waits stage env PEER_RELEASE="$release" sh tests/packaging/abidiff.sh
    done
    step dropin-disk-faults 200 waits stage sh tests/dropin/disk_faults.sh
    step no-leader 400 waits stage sh tests/dropin/no_leader.sh
    step kill9 500 waits stage,test-build env $KILLS sh tests/dropin/kill9.sh
    # Always the same random numbers; `make torture` draws others.
    step torture 200 works stage env TORTURE_TOOL=none $TORTURE TORTURE_SEED=1 sh c-tests/torture.sh
    # A stop has 10 s, also under valgrind. The first one takes 3 s, while valgrind translates the code.
    long_step torture-valgrind 400 alone stage env TORTURE_TOOL=valgrind TORTURE_SECONDS=40 TORTURE_SEED=1 \
        sh c-tests/torture.sh
    step demo 200 waits test-build "${CARGO_TARGET_DIR:-target}/debug/examples/demo" 1
    step demo-c 120 waits stage sh c-tests/demo/demo.sh
    step dropin-demo 120 waits stage sh tests/dropin/demo.sh
    step dropin-shell 120 waits stage sh tests/dropin/shell.sh
    step dropin-operate 300 waits stage sh tests/dropin/operate.sh
    step dropin-serve 250 waits stage sh tests/dropin/serve.sh
    long_step promtool 200 waits stage sh tests/dropin/promtool.sh
    step dropin-benchmark 150 waits stage env $BENCHMARK sh tests/dropin/benchmark.sh
    # A second each, for the answers only: what is measured here means nothing.
    step bench 200 waits stage env BENCH_LIBRARIES=ours \
        BENCH_WORKLOADS="insert transaction upsert scan kine" \
        BENCH_CLIENTS=4 BENCH_NODES=3 BENCH_ROUNDS=1 BENCH_SECONDS=1 BENCH_WARM_UP_MS=200 BENCH_LIMITS=0 \
        BENCH_RESULTS=build/bench/check.json sh benches/load/bench.sh
    step readme 400 waits stage,test-build env $README sh tests/dropin/readme.sh
    step book 200 waits stage,test-build sh tests/dropin/book.sh
    step dropin-rehearsal 300 waits stage sh tests/dropin/rehearsal.sh
    step dropin-encrypted 200 waits stage,test-build sh tests/dropin/encrypted.sh
    step copies 1500 waits stage env $COPIES sh tests/dropin/copies.sh
    long_step copies-large 600 waits stage env COPIES_MB=100 sh tests/dropin/large_copies.sh
    step backup 200 waits stage sh tests/dropin/backup.sh
    step continuous 600 waits stage env $CONTINUOUS sh tests/dropin/continuous.sh
    step continuous-s3 300 waits stage env CONTINUOUS_S3=1 CONTINUOUS_SECONDS=15 CONTINUOUS_RESTORES=3 \
        sh tests/dropin/continuous.sh
    step dropin-python 100 waits stage sh tests/dropin/python.sh
    step dropin-python-cluster 200 waits stage sh tests/dropin/python_cluster.sh
    long_step dropin-python-suites 600 waits stage sh tests/dropin/python_suites.sh
    step dropin-go-reconfigure 120 waits stage sh tests/dropin/go_reconfigure.sh
    step dropin-go-recover 120 waits stage sh tests/dropin/go_recover.sh
    step abidiff 100 waits stage sh tests/packaging/abidiff.sh
    step go-app 600 waits stage env GO_SUITES= sh tests/dropin/go.sh
    # Some tests of go-dqlite give a commit 100 ms.
    step go-dqlite 600 alone stage env GO_SUITES=3 GO_APP=0 sh tests/dropin/go.sh

    long_step sqlite-versions 900 builds test-build sh tests/sqlite_versions.sh
    long_step doc-private 300 builds - env RUSTDOCFLAGS="-D warnings" "$CARGO" doc --no-deps \
        --document-private-items
    long_step oldest-rust 600 builds - sh tests/toolchains.sh oldest
    long_step macos 600 builds - sh tests/toolchains.sh macos
    long_step miri 900 works - sh tests/toolchains.sh miri
    long_step fuzz 1200 works - env FUZZ_SECONDS=10 sh tests/fuzz/run.sh
}

# Through a file: in a pipe, an error in the list would only shorten it.
steps > build/check/steps
exec python3 tests/schedule.py < build/check/steps
