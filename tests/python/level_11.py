"""level_11.py BOOTSTRAP TOPIC: stores the formats of feature level 11 that only Kafka's clients write."""

import sys

from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource

cluster = {"bootstrap.servers": sys.argv[1]}
topic = sys.argv[2]

consumer = Consumer({**cluster, "group.id": f"{topic}-offsets"})
producer = Producer({**cluster, "transactional.id": topic})
producer.init_transactions()
producer.begin_transaction()
producer.send_offsets_to_transaction([TopicPartition(topic, 0, 1)], consumer.consumer_group_metadata())
producer.commit_transaction()

replicas = ",".join(f"{partition}:1" for partition in range(1000))
entry = ConfigEntry("leader.replication.throttled.replicas", replicas, incremental_operation=AlterConfigOpType.SET)
resource = ConfigResource("topic", topic, incremental_configs=[entry])
admin = AdminClient(cluster)
admin.incremental_alter_configs([resource])[resource].result()
