#!/bin/sh
# level-13.sh BUSBAR: writes level-13.tar.xz, the data directory of one node that was killed, and the node's bucket.
# The checkpoints and the journal each have these, under their own prefix:
#   -jobs.eu   a topic with the records one and two
#   -jobs.us   a topic with the record three, which was created while a member with the pattern -jobs.* was running
#   -jobs.dead the dead letters of -jobs.eu, which no pattern matches
#   -readers   the group of that member, which is evicted. Record one was replayed to this group alone, with the value
#              corrected, and still waits. The journal also postpones the group's expiry for that reason
#   -paused    a group like -readers, with a pause that ends in the year 2999
#   -support, -guest   roles with a rule that allows, and one that denies
#   -queue     a queue whose dead-letter topic was chosen by a caller with the role -support
#   -quota     a policy with a storage quota
#   -slow      a policy with a rate limit for one group
# Needs openssl and basenc.
# Don't run it again: the fixture stands for what the first version with feature level 13 wrote.
set -eu

level=13 port=10633
# shellcheck source=tests/released/secure-node.sh
. "$(dirname "$0")/secure-node.sh"

base64url() { basenc --base64url --wrap 0 | tr -d =; }

openssl genpkey -algorithm ed25519 -out jwt.key
public_key=$(openssl pkey -in jwt.key -pubout -outform DER | tail -c 32 | base64url)
printf '{"keys": [{"kty": "OKP", "crv": "Ed25519", "x": "%s"}]}' "$public_key" >jwks.json

# jwt ROLE
jwt() {
    header=$(printf '{"alg": "EdDSA"}' | base64url)
    expiry=$(($(date +%s) + 600))
    claims=$(printf '{"iss": "id", "aud": "busbar", "sub": "ann", "exp": %s, "roles": ["%s"]}' $expiry "$1" | base64url)
    printf %s "$header.$claims" >signed
    echo "$header.$claims.$(openssl pkeyutl -sign -rawin -inkey jwt.key -in signed | base64url)"
}

# start_with_roles FLAG..
start_with_roles() {
    start bucket --jwt.jwks_file jwks.json --jwt.issuer id --jwt.audience busbar --jwt.roles_claim roles "$@"
}

# start_member PREFIX GROUP: reads by pattern in the background, and makes a dead letter of record one.
start_member() {
    "$busbar" sub "$1-jobs.*" --group "$2" --member first --dead-letter "$1-jobs.dead" --max-deliveries 1 \
        --exec 'grep -qv one' --tls-cert certs/clients/admin.pem --tls-key certs/clients/admin.key &
    member=$!
    until admin group wait "$2" --topic "$1-jobs.eu" 2>/dev/null; do sleep 0.2; done
}

stop_member() {
    kill "$member"
    wait "$member" || true
}

fill_groups() {
    admin topic create "$1-jobs.eu" "$1-jobs.dead" --replicas 1
    admin pub "$1-jobs.eu" one two

    start_member "$1" "$1-readers"
    admin topic create "$1-jobs.us" --replicas 1
    admin pub "$1-jobs.us" three
    admin group wait "$1-readers" --topic "$1-jobs.us"
    admin group evict "$1-readers" first --for 7d
    stop_member
    admin dlq replay "$1-jobs.dead" --group "$1-readers" --to-group --value corrected

    start_member "$1" "$1-paused"
    admin group wait "$1-paused" --topic "$1-jobs.us"
    stop_member
    admin dlq replay "$1-jobs.dead" --group "$1-paused" --to-group
    admin group pause "$1-paused" --until 2999-01-01T00:00Z
}

fill_settings() {
    admin acl allow --role "$1-support" --subscribe "$1-jobs.*" --publish "$1-jobs.dead" --group "$1-queue"
    admin acl deny --role "$1-guest" --subscribe "$1-jobs.eu"
    jwt "$1-support" >token
    "$busbar" group set "$1-queue" --dead-letter "$1-jobs.dead" --token-file token

    quota='{bytes: 1GiB, topics: 20, partitions: 30}'
    echo "{name: $1-quota, topics: [$1-jobs.*], storage_quota: $quota}" | admin policy apply -f -
    echo "{name: $1-slow, groups: [$1-readers], rate_limit: {consume_records_per_second: 50}}" | admin policy apply -f -
}

start_with_roles
fill_groups checkpoint
fill_settings checkpoint
stop TERM

# Replays wait for every group, so none expires.
start_with_roles --groups.offsets_retention_ms 10s
fill_groups journal
fill_settings journal
until grep -q 'does not expire.*journal-readers' log; do sleep 0.2; done
stop KILL
pack node-1 bucket
