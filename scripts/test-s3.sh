#!/usr/bin/env bash
# Tests checkpoints on S3 against a local server (moto), which it installs into a temporary directory.
#
# Usage: scripts/test-s3.sh [arguments for the conformance tests]
#
# It runs the conformance tests of checkpoint stores, then a run whose bucket disappears and comes back.
# Set WINDLASS_BIN to a directory, such as that of an installed wheel, to train with its programs instead of building them.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

command -v python3 >/dev/null || { echo "error: the S3 server needs python3 with venv" >&2; exit 6; }
scratch="$(mktemp -d "${TMPDIR:-/tmp}/windlass-s3.XXXXXX")"
server=""
launcher=""
clean_up() {
    for pid in $launcher $server; do
        kill "$pid" 2>/dev/null || true
        wait "$pid" 2>/dev/null || true
    done
    rm -rf "$scratch"
}
trap clean_up EXIT

echo "== Installing moto"
python3 -m venv "$scratch/venv"
"$scratch/venv/bin/pip" install --quiet --no-compile --disable-pip-version-check 'moto[server]'

# The server prints its port once it is listening.
"$scratch/venv/bin/python" - >"$scratch/port" 2>"$scratch/server.log" <<'PYTHON' &
import time
from moto.server import ThreadedMotoServer
server = ThreadedMotoServer(ip_address="127.0.0.1", port=0, verbose=False)
server.start()
print(server.get_host_and_port()[1], flush=True)
while True:
    time.sleep(60)
PYTHON
server=$!
for _ in $(seq 1200); do
    [ -s "$scratch/port" ] && break
    kill -0 "$server" 2>/dev/null || break
    sleep 0.1
done
[ -s "$scratch/port" ] || { echo "error: the S3 server did not start:" >&2; tail -n 20 "$scratch/server.log" >&2; exit 6; }

# The user's own AWS settings must not redirect the tests to a real account.
for variable in ${!AWS_@}; do unset "$variable"; done
AWS_ENDPOINT="http://127.0.0.1:$(cat "$scratch/port")"
# Windlass rejects a plain HTTP endpoint unless AWS_ALLOW_HTTP is true.
export AWS_ENDPOINT AWS_ALLOW_HTTP=true AWS_REGION=us-east-1 AWS_ACCESS_KEY_ID=tests AWS_SECRET_ACCESS_KEY=tests

# bucket create|delete NAME
bucket() {
    "$scratch/venv/bin/python" - "$@" <<'PYTHON'
import os, sys, boto3
action, name = sys.argv[1:]
bucket = boto3.resource("s3", endpoint_url=os.environ["AWS_ENDPOINT"]).Bucket(name)
if action == "create":
    bucket.create()
else:
    bucket.objects.all().delete()
    bucket.delete()
PYTHON
}

echo "== Conformance tests against $AWS_ENDPOINT"
bucket create windlass-tests
WINDLASS_TEST_S3=s3://windlass-tests/checkpoints \
    cargo test --locked -p windlass-checkpoint --features object-store --test it -- --include-ignored "$@"

echo "== A run continues while its bucket is missing, and saves checkpoints again when it is back"
[ -n "${WINDLASS_BIN:-}" ] || cargo build --locked --bins -p windlass --features object-store
windlass="${WINDLASS_BIN:-${CARGO_TARGET_DIR:-target}/debug}/windlass"
run="$scratch/run"

fail() {
    echo "error: $*" >&2
    tail -n 20 "$scratch/launcher.log" >&2
    exit 1
}

# count_events EVENT
count_events() { grep -sc "\"event\":\"$1\"" "$run/events.jsonl" || [ -e "$run/events.jsonl" ] || echo 0; }

# wait_for_more EVENT COUNT: waits until the event log has more than COUNT such events.
wait_for_more() {
    for _ in $(seq 600); do
        [ "$(count_events "$1")" -gt "$2" ] && return
        kill -0 "$launcher" 2>/dev/null || fail "the run ended before it logged more than $2 \`$1\` events"
        sleep 0.1
    done
    fail "the run did not log more than $2 \`$1\` events within 60 s"
}

bucket create windlass-training
"$windlass" train --quiet --mode sync --model 2nn --servers 2 --workers 2 --epochs 60 --run-dir "$run" \
    --checkpoint-every 1s --checkpoints s3://windlass-training/run >"$scratch/launcher.log" 2>&1 &
launcher=$!
wait_for_more checkpoint 1
bucket delete windlass-training
wait_for_more "no checkpoint" "$(count_events "no checkpoint")"
wait_for_more applied "$(count_events applied)"
"$windlass" checkpoint now "$run" >"$scratch/error" 2>&1 && fail "\`checkpoint now\` succeeded without a bucket"
grep -q windlass-training "$scratch/error" || fail "the error does not name the missing bucket: $(cat "$scratch/error")"
cat "$scratch/error"
bucket create windlass-training
"$windlass" checkpoint now "$run"
"$windlass" checkpoint verify "$run"
kill -TERM "$launcher"
wait "$launcher" || true
launcher=""
"$windlass" checkpoint list "$run"
echo "== All passed"
