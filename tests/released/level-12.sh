#!/bin/sh
# level-12.sh BUSBAR: writes level-12.tar.xz, the data directory of one node that was killed, the node's bucket, and the
# two buckets that the node restored from. The checkpoints and the journal each have these, under their own prefix:
#   -restored  a topic that was restored twice, so it has two ancestors and a pin with a time; its records are only in
#              the bucket, so its manifest has a spare. Also a restored user with an overlapping token
#   -rotated   a user with an overlapping token
#   -relay.*   a producer name that the deletion of a user has released
#   -jobs      a topic without remote storage, which backups list as untracked, with the records one, two and three
#   -automatic, -manual   the two kinds of companion of -jobs; the dead letter in the first is discarded
#   -edited    a group that a reset has created, and that skips record two
#   -queue     a queue with a grace period for outages, which also skips record two
#   -paused    a paused group
#   -hourly    a policy with both rate limits per hour
# Don't run it again: the fixture stands for what the first version with feature level 12 wrote.
set -eu

level=12 port=10632
# shellcheck source=tests/released/secure-node.sh
. "$(dirname "$0")/secure-node.sh"

worker() { "$busbar" "$@" --token-file token; }

create_rotated_user() {
    admin user create "$1" >/dev/null
    admin user rotate "$1" --overlap 30d >/dev/null
}

# restore BUCKET TOPIC RECORD: restores, adds the record, and waits until the topic needs only the node's own bucket.
restore() {
    admin restore "$buckets/$1"
    admin pub "$2" "$3"
    admin cluster upload
    until admin topic describe "$2" -o json | grep -q '"reads_source":false'; do sleep 0.2; done
}

# make_source PREFIX: the bucket of a cluster that was itself restored. Each of the two clusters adds a record.
make_source() {
    start "$1-origin"
    admin topic create "$1-restored" --replicas 1 --remote --local-retention 1ms
    admin pub "$1-restored" origin
    create_rotated_user "$1-restored"
    stop TERM
    rm -r node-1

    start "$1-source"
    restore "$1-origin" "$1-restored" source
    stop TERM
    rm -r node-1
}

# reject_first PRINCIPAL TOPIC NAME: the group NAME moves the first record to the dead-letter topic NAME.
reject_first() {
    "$1" sub "$2" --group "$3" --dead-letter "$3" --max-deliveries 1 --exec 'grep -qv one' --count 2
}

fill() {
    start bucket
    restore "$1-source" "$1-restored" own
    create_rotated_user "$1-rotated"

    admin topic create "$1-jobs" "$1-automatic" "$1-manual" --replicas 1
    admin user create worker >token
    admin acl allow worker --publish "$1-*" --subscribe "$1-jobs" --group "$1-manual"
    worker pub "$1-jobs" --producer-name "$1-relay.$1-jobs" one two three
    reject_first worker "$1-jobs" "$1-manual"
    admin user delete worker

    reject_first admin "$1-jobs" "$1-automatic"
    admin dlq discard "$1-automatic" --offset 0

    admin group reset "$1-edited" --to-group "$1-manual"
    admin group reset "$1-edited" --to earliest
    admin group skip "$1-edited" "$1-jobs/0/1"
    admin group set "$1-queue" --topic "$1-jobs" --from earliest --outage-grace 7m
    admin group skip "$1-queue" "$1-jobs/0/1"
    admin group reset "$1-paused" --to-group "$1-manual"
    admin group pause "$1-paused"

    limits='{publish_records_per_hour: 360, consume_records_per_hour: 720}'
    echo "{name: $1-hourly, topics: [$1-manual], rate_limit: $limits}" | admin policy apply -f -
}

make_source checkpoint
make_source journal
fill checkpoint
stop TERM
fill journal
stop KILL
pack node-1 bucket checkpoint-source journal-source
