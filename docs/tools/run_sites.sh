#!/usr/bin/env bash
# Run every command of docs/sites.md in a temporary folder. `weft` and its `python` must be on PATH.
set -eu
root=$(cd "$(dirname "$0")/../.." && pwd)
work=$(mktemp -d)
trap '[ $? = 0 ] || tail -v "$work"/*/*.log || :; kill $(jobs -p) 2>/dev/null || :; wait; rm -rf "$work"' EXIT
cd "$work"
ln -s "$root/examples" .
export no_proxy=127.0.0.1

mapfile -t commands < <(sed -n 's/^\$ //p' "$root/docs/sites.md")
for command in "${commands[@]}"; do
    printf '\n$ %s\n' "$command"
    eval "$command"
done
