#!/bin/sh
# Measures remote storage, on local clusters of three nodes and a MinIO on the same machine. It only prints figures.
#   benches/remote.sh [--pairs N] [--seconds N] [--history MIB] [--apart] [publish] [read] [memory]
#     publish  full load for --seconds (5): without uploads, to MinIO, and to a directory. Target: 80 % of the rate
#     read     a reader of --history (512) in the bucket, against curl's sequential download of the same objects;
#              also with 50 ms added to each request. Target: 70 %
#     memory   the brokers' memory with --history in the bucket, and with ten times as much. Target: the same
#     --apart  gives MinIO the last core and everything else the others, as if the store were on another machine
# Runs all parts if none is named, `publish` and `read` in --pairs (3) rounds. Needs minio, curl 7.75, Python 3.10, and
# free disk for 15 times the history and for 4 times what the load writes.
set -eu

pairs=3
seconds=5
history=512
parts=""
pinned=""
while [ $# -gt 0 ]; do
    case $1 in
        --pairs) pairs=$2; shift 2 ;;
        --seconds) seconds=$2; shift 2 ;;
        --history) history=$2; shift 2 ;;
        --apart) last=$(($(nproc) - 1)); pinned="taskset -c $last"; taskset -pc "0-$((last - 1))" $$ >/dev/null; shift ;;
        publish | read | memory) parts="$parts $1"; shift ;;
        *) sed -n '2,10s/^# //p' "$0" >&2; exit 2 ;;
    esac
done
for program in minio curl python3; do
    command -v $program >/dev/null || { echo "install $program, or run \`make deps\` and \`. .ci/env\`" >&2; exit 1; }
done
. "$(dirname "$0")/cluster.sh"

size=16384
direct=$((port + 90)) delayed=$((port + 91))
minio="" proxy=""
# Always dummy keys and a loopback endpoint, and nothing of the caller's own cloud.
for name in $(env | sed -n 's/^\(\(AWS\|MINIO\)_[A-Z0-9_]*\)=.*/\1/p'); do unset "$name"; done
export AWS_ACCESS_KEY_ID=dummy-key-id AWS_SECRET_ACCESS_KEY=dummy-secret NO_PROXY=127.0.0.1
export BUSBAR_REMOTE__ENDPOINT=http://127.0.0.1:$direct BUSBAR_RETENTION__CHECK_INTERVAL_MS=1s
# shellcheck disable=SC2086 # none, one or two ids
trap 'cluster_stop_nodes; kill -KILL $minio $proxy 2>/dev/null || true; finish' EXIT

busbar() { "$busbar" "$@" --server "$server" >"$dir/out" 2>"$dir/errors" || fail; }
load() { "$bench" --server "$server" --topic events --size $size --consumers 0 --warmup 0s "$@" >"$dir/load" 2>"$dir/errors" || fail; }
field() { sed "s/.*\"$1\":\([0-9.]*\).*/\1/"; }
s3() { curl --silent --show-error --fail --config "$dir/curlrc" "$@"; }
# Unlike `cluster_stop`, it does not wait for MinIO and the proxy.
cluster_stop_nodes() { "$busbar" dev down --dir "$dir/cluster" >/dev/null 2>&1 || true; }
cluster_restart() {
    cluster_stop_nodes
    cluster_start
}

# wait_until WHAT COMMAND..
wait_until() {
    what=$1 deadline=$(($(date +%s) + 300))
    shift
    until "$@"; do
        [ "$(date +%s)" -lt $deadline ] || { echo "not within 300 s: $what" >&2; exit 1; }
        sleep 0.2
    done
}

start_minio() {
    mkdir -p "$dir/bucket/bench"
    printf '%s\n' "user = $AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" 'aws-sigv4 = aws:amz:us-east-1:s3' \
        'header = "x-amz-content-sha256: UNSIGNED-PAYLOAD"' >"$dir/curlrc"
    MINIO_ROOT_USER=$AWS_ACCESS_KEY_ID MINIO_ROOT_PASSWORD=$AWS_SECRET_ACCESS_KEY MINIO_UPDATE=off MINIO_BROWSER=off \
        $pinned minio server "$dir/bucket" --certs-dir "$dir/certs" --address "127.0.0.1:$direct" >"$dir/minio.log" 2>&1 &
    minio=$!
    wait_until "MinIO is ready" s3 --no-show-error --head --output /dev/null "http://127.0.0.1:$direct/bench"
}

# fresh none|minio|directory [TOPIC OPTIONS..]: a new cluster with the topic `events`, and an empty bucket.
fresh() {
    cluster_stop_nodes
    [ -z "$minio" ] || { kill -KILL "$minio"; wait "$minio" 2>/dev/null || true; }
    minio=""
    rm -rf "$dir/cluster" "$dir/bucket"
    mkdir "$dir/bucket"
    wait_for_discards
    case $1 in
        none) BUSBAR_REMOTE__URL="" ;;
        minio) BUSBAR_REMOTE__URL=s3://bench; start_minio ;;
        directory) BUSBAR_REMOTE__URL=file://$dir/bucket ;;
    esac
    export BUSBAR_REMOTE__URL
    shift
    cluster_start
    # The last records are uploaded by age, which would otherwise take a minute.
    busbar topic create events ${BUSBAR_REMOTE__URL:+--remote --upload-within 2s} "$@"
}

# The sum of a field over the topic's partitions.
total() {
    busbar topic describe events -o json
    grep -o "\"$1\":[0-9]*" "$dir/out" | awk -F: '{sum += $2} END {printf "%.0f", sum}'
}
is_uploaded() { [ "$(total uploaded_end)" -ge "$(total high_watermark)" ]; }
is_remote() { [ "$(total local_start)" -ge $(($(total high_watermark) - 256)) ]; }

minio_cpu_ms() { awk -v hz="$(getconf CLK_TCK)" '{print int(($14 + $15) * 1000 / hz)}' "/proc/$minio/stat"; }

part_publish() {
    for _ in $(seq "$pairs"); do
        for bucket in none minio directory; do
            fresh $bucket --partitions 4
            before=$(cpu_ms) minio_before=${minio:+$(minio_cpu_ms)}
            load --duration "${seconds}s" --even -o json
            ended=$(now_ms) uploaded=$(total uploaded_end) records=$(total high_watermark)
            [ $bucket = none ] || wait_until "all is uploaded" is_uploaded
            rate=$(field megabytes_per_second <"$dir/load")
            [ $bucket != none ] || alone=$rate
            cpu=$((3 * ($(cpu_ms) - before))) minio_cpu=${minio:+$(($(minio_cpu_ms) - minio_before))}
            echo "$bucket $rate $alone $cpu $records $uploaded $(($(now_ms) - ended)) $minio_cpu" | awk -v size=$size '{
                printf "%-9s %4.0f MB/s, %3.0f %%; %.1f ms of the brokers\047 CPU per MB", $1, $2, 100 * $2 / $3, $4 / ($5 * size / 1e6)
                if ($1 == "minio") printf ", and %.1f of MinIO\047s", $8 / ($5 * size / 1e6)
                if ($1 != "none") printf "; %.0f %% uploaded by the end, the rest in %.1f s", 100 * $6 / $5, $7 / 1000
                print ""
            }'
        done
    done
}

# fill MIB: publishes until the topic has this much, and waits until only the last few MiB are local.
fill() {
    while left=$((($1 << 20) / size - $(total high_watermark))) && [ $left -gt 0 ]; do
        load --rate 4096 --duration "$((left < 40960 ? left / 4 + 10 : 10000))ms"
        wait_until "all is uploaded" is_uploaded
    done
    wait_until "the replicas have deleted their records" is_remote
}
read_all() {
    "$bench" read --server "$server" --topic events --duration 10m -o json >"$dir/read" 2>"$dir/errors" || fail
    [ "$(field lag_after <"$dir/read")" = 0 ] || { echo "the reader did not reach the end" >&2; exit 1; }
}

# download PORT: prints the MB/s of fetching the topic's objects one after the other, on one connection.
download() {
    (cd "$dir/bucket" && find bench -path '*/topics/*/objects/*' -name xl.meta) | sort |
        sed "s|\(.*\)/xl.meta|url = http://127.0.0.1:$1/\1\noutput = /dev/null|" >"$dir/urls"
    began=$(now_ms)
    s3 --config "$dir/urls" --write-out '%{size_download}\n' >"$dir/sizes"
    awk -v ms=$(($(now_ms) - began)) '{sum += $1} END {print sum / ms / 1000}' "$dir/sizes"
}

part_read() {
    fresh minio --local-retention 1s
    fill "$history"
    python3 "$(dirname "$0")/delay.py" $delayed $direct 50 &
    proxy=$!
    download $direct >/dev/null # both read from the page cache
    for _ in $(seq "$pairs"); do
        for via in $direct $delayed; do
            # A restart empties the brokers' caches.
            BUSBAR_REMOTE__ENDPOINT=http://127.0.0.1:$via
            cluster_restart
            wait_until "the topic has a leader" is_remote
            plain=$(download "$via")
            read_all
            echo "$((via == direct ? 0 : 50)) $(field bytes <"$dir/read") $(field seconds <"$dir/read") $plain" | awk '{
                rate = $2 / $3 / 1e6
                printf "%2d ms added: the reader %.0f MB/s, the download %.0f MB/s: %.0f %%\n", $1, rate, $4, 100 * rate / $4
            }'
        done
    done
    BUSBAR_REMOTE__ENDPOINT=http://127.0.0.1:$direct
}

part_memory() {
    fresh minio --local-retention 1s
    for stored in "$history" $((10 * history)); do
        fill "$stored"
        read_all
        running="$(($(resident_kib) / 1024)) MiB after writing and reading it (peaks: $(memory)MiB)"
        cluster_restart
        wait_until "the topic has a leader" is_remote
        read_all
        echo "$stored MiB of history: a broker has $running, $(($(resident_kib) / 1024)) MiB after a restart and a read"
    done
}

for part in ${parts:-publish read memory}; do
    echo "== $part"
    "part_$part"
done
