#!/usr/bin/env bash
# Regenerates docs/images/election.png, a screenshot of the trace viewer. Requires Chromium and
# Python.
#
#   tools/scripts/election-picture.sh             uses `cargo run --release`
#   tools/scripts/election-picture.sh PROGRAM     uses the given `kontiki` binary
set -euo pipefail
cd "$(dirname "$0")/../.."
if (($# > 0)); then kontiki=("$1"); else kontiki=(cargo run --release --); fi

scratch="$(mktemp -d)"
trap 'rm -rf "$scratch"' EXIT
"${kontiki[@]}" labs reelection_2a --seed 7 --picture "$scratch/run.html" --trace "$scratch/run.jsonl"
# Select the second election. The viewer counts events from 0 and skips the header and `entry` lines.
event="$(awk 'NR > 1 && !/"event":"entry"/ { if (/"role":"leader"/ && ++elections == 2) print events; events++ }' \
    "$scratch/run.jsonl")"
# The window size includes the browser's toolbars, which leaves a blank strip that is cropped below.
timeout 60 chromium --headless=new --no-sandbox --disable-gpu --hide-scrollbars \
    --user-data-dir="$scratch/profile" --window-size=1180,787 --virtual-time-budget=3000 \
    --screenshot="$scratch/run.png" "file://$scratch/run.html#theme=light&event=$event"
python3 - "$scratch/run.png" docs/images/election.png 700 <<'END'
import struct, sys, zlib

source, target, height = sys.argv[1], sys.argv[2], int(sys.argv[3])
data, chunks, at = open(source, "rb").read(), {}, 8
while at < len(data):
    (length,), kind = struct.unpack(">I", data[at : at + 4]), data[at + 4 : at + 8]
    chunks[kind] = chunks.get(kind, b"") + data[at + 8 : at + 8 + length]
    at += 12 + length
width, before, depth, colours = struct.unpack(">IIBB", chunks[b"IHDR"][:10])
rows = zlib.decompress(chunks[b"IDAT"])
rows = rows[: len(rows) // before * height]  # PNG filters only refer to earlier rows
with open(target, "wb") as out:
    out.write(data[:8])
    for kind, content in [
        (b"IHDR", struct.pack(">II", width, height) + chunks[b"IHDR"][8:]),
        (b"IDAT", zlib.compress(rows, 9)),
        (b"IEND", b""),
    ]:
        checked = kind + content
        out.write(struct.pack(">I", len(content)) + checked + struct.pack(">I", zlib.crc32(checked)))
END
