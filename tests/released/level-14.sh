#!/bin/sh
# level-14.sh BUSBAR: writes level-14.tar.xz, the data directory of one node that was killed, and the node's bucket.
# The checkpoints and the journal each have these, under their own prefix:
#   -accounts  a topic with a key index, whose key ada has the records one and two. The file -accounts.version has the
#              key's version
#   -settings  a compacted topic with a key index. Its key kept was replaced, and its key erased has a tombstone
#   -orders    a topic with the records eu-1, us-1 and eu-2, which have the header region
#   -europe    a group with a stored filter for that header, which has finished eu-1
#   -payments  a topic that has grown since the user shop published paid, with the idempotency key payment-1
#   -unsaved   a topic that has opted out of the backup
#   -reused    a topic that was deleted and created again, so that its dead letter old is set aside
#   -deleted   a topic with the record deleted, which the user shop has deleted
# Needs curl.
# Don't run it again: the fixture stands for what the first version with feature level 14 wrote.
set -eu

level=14 port=10634
# shellcheck source=tests/released/secure-node.sh
. "$(dirname "$0")/secure-node.sh"

http="127.0.0.1:$((port + 300))"

fill_keys() {
    admin topic create "$1-accounts" --replicas 1 --key-index
    admin pub "$1-accounts" --key ada --if-absent one
    admin pub "$1-accounts" --key ada --if-version "$(admin key get "$1-accounts" ada --format '{version}')" two
    admin key get "$1-accounts" ada --format '{version}' >"$1-accounts.version"

    admin topic create "$1-settings" --replicas 1 --key-index --cleanup compact
    admin pub "$1-settings" --key-separator : kept:old erased:old kept:new
    admin pub "$1-settings" --key erased --tombstone
}

fill_filter() {
    admin topic create "$1-orders" --replicas 1
    admin group set "$1-europe" --filter "region = 'eu'"
    admin pub "$1-orders" --header region=eu eu-1
    admin sub "$1-orders" --group "$1-europe" --filter "region = 'eu'" --until end
    admin pub "$1-orders" --header region=us us-1
    admin pub "$1-orders" --header region=eu eu-2
}

fill_topics() {
    admin topic create "$1-payments" "$1-reused" "$1-deleted" --replicas 1
    admin topic create "$1-unsaved" --replicas 1 --no-backup
    admin acl allow shop --publish "$1-payments" --manage "$1-deleted"

    curl --silent --show-error --fail --noproxy '*' --cacert certs/ca.pem --oauth2-bearer "$(cat token)" --data paid \
        --header 'Busbar-Key: ada' --header 'Idempotency-Key: payment-1' "https://$http/v1/topics/$1-payments/records"
    admin topic set "$1-payments" --partitions 7

    admin pub "$1-reused" old
    admin sub "$1-reused" --group "$1-failing" --until end --max-deliveries 1 --exec false
    admin topic delete "$1-reused"
    admin topic create "$1-reused" --replicas 1

    admin pub "$1-deleted" deleted
    "$busbar" topic delete "$1-deleted" --token-file token
}

fill() {
    fill_keys "$1"
    fill_filter "$1"
    fill_topics "$1"
}

start bucket --listen.http_address "$http"
admin user create shop >token
fill checkpoint
stop TERM

start bucket --listen.http_address "$http"
fill journal
stop KILL
pack node-1 bucket ./*.version
