import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.ByteBuffer;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.BitSet;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Optional;
import java.util.Random;
import java.util.concurrent.FutureTask;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicLongArray;
import java.util.concurrent.locks.LockSupport;
import java.util.stream.IntStream;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/**
 * The load of `busbar-bench --even --rate` through Kafka's Java client, which puts many partitions in one request.
 * librdkafka sends a request for each.
 *
 * <p>Each line of input has the options of one run, and is answered with one line of JSON. So one JVM serves all runs
 * and stays warm. Options and keys are named as those of busbar-bench.
 */
public final class KafkaLoad {
    private static final long SECOND = 1_000_000_000L;
    private static final long DRAIN = 10 * SECOND;

    private final Map<String, String> options;
    private final String topic;
    private final int partitions;
    private final int producers;
    private final int rate;
    private final int firstMeasured;
    private final int records;
    /** When each record was acknowledged, in nanoseconds since the first was due; 0 if it was not. */
    private final AtomicLongArray acknowledgedAt;
    private final AtomicInteger errors = new AtomicInteger();
    private final BitSet consumed = new BitSet();
    private int duplicates;
    private int reordered;
    private volatile boolean isDrained;

    private KafkaLoad(Map<String, String> options) {
        this.options = options;
        topic = options.get("--topic");
        partitions = (int) number("--partitions");
        producers = (int) number("--producers");
        rate = (int) number("--rate");
        firstMeasured = (int) (rate * number("--warmup"));
        records = firstMeasured + (int) (rate * number("--duration"));
        acknowledgedAt = new AtomicLongArray(records);
    }

    public static void main(String[] arguments) throws Exception {
        var input = new BufferedReader(new InputStreamReader(System.in));
        for (String line; (line = input.readLine()) != null; ) {
            var words = line.split(" ");
            var options = new HashMap<String, String>();
            for (int i = 0; i < words.length; i += 2) {
                options.put(words[i], words[i + 1]);
            }
            System.out.println(new KafkaLoad(options).run());
        }
    }

    private double number(String option) {
        return Double.parseDouble(options.get(option));
    }

    private long due(int record) {
        return record * SECOND / rate;
    }

    private Map<String, Object> settings(Map<String, Object> more) {
        var settings = new HashMap<>(more);
        settings.put("bootstrap.servers", options.get("--server"));
        return settings;
    }

    private String run() throws Exception {
        var bytes = new ByteArrayDeserializer();
        var reading = settings(Map.of("allow.auto.create.topics", false, "enable.metrics.push", false));
        try (var admin = Admin.create(settings(Map.of()))) {
            var wanted = new NewTopic(topic, Optional.of(partitions), Optional.of((short) 3));
            admin.createTopics(List.of(wanted.configs(Map.of("min.insync.replicas", "2")))).all().get();
            try (var consumer = new KafkaConsumer<>(reading, bytes, bytes)) {
                var all = IntStream.range(0, partitions).mapToObj(each -> new TopicPartition(topic, each)).toList();
                consumer.assign(all);
                // This also waits until every leader serves its partition.
                consumer.endOffsets(all).forEach(consumer::seek);
                var consuming = new FutureTask<>(() -> consume(consumer), null);
                new Thread(consuming).start();
                try {
                    produce();
                    long deadline = System.nanoTime() + DRAIN;
                    while (!consuming.isDone() && System.nanoTime() < deadline) {
                        Thread.sleep(10);
                    }
                } finally {
                    isDrained = true;
                }
                consuming.get();
            }
            admin.deleteTopics(List.of(topic)).all().get();
        }
        return report();
    }

    private void produce() {
        var bytes = new ByteArraySerializer();
        var writing = settings(Map.of(
                "acks", "all", "enable.idempotence", true, "linger.ms", options.get("--linger"),
                "enable.metrics.push", false));
        var clients = new ArrayList<KafkaProducer<byte[], byte[]>>();
        for (int i = 0; i < producers; i++) {
            clients.add(new KafkaProducer<>(writing, bytes, bytes));
        }
        clients.forEach(client -> client.partitionsFor(topic));
        // `send` copies the value, so one array serves all records.
        var value = new byte[(int) number("--size")];
        new Random().nextBytes(value);
        long start = System.nanoTime();
        for (int i = 0; i < records; i++) {
            for (long early; (early = start + due(i) - System.nanoTime()) > 0; ) {
                LockSupport.parkNanos(early);
            }
            int record = i;
            int producer = record % producers;
            int partition = (record / producers + producer) % partitions;
            ByteBuffer.wrap(value).putInt(record);
            clients.get(producer).send(new ProducerRecord<>(topic, partition, null, value), (stored, error) -> {
                if (error == null) {
                    acknowledgedAt.set(record, System.nanoTime() - start);
                } else {
                    errors.incrementAndGet();
                }
            });
        }
        // Closing takes CPU time, which the last records must not wait for.
        clients.forEach(KafkaProducer::flush);
        clients.forEach(KafkaProducer::close);
    }

    private void consume(KafkaConsumer<byte[], byte[]> consumer) {
        var highest = new int[producers][partitions];
        for (int distinct = 0; distinct < records && !isDrained; ) {
            for (var received : consumer.poll(Duration.ofMillis(100))) {
                int record = ByteBuffer.wrap(received.value()).getInt();
                var ofProducer = highest[record % producers];
                if (consumed.get(record)) {
                    duplicates++;
                    continue;
                }
                consumed.set(record);
                distinct++;
                if (record < ofProducer[received.partition()]) {
                    reordered++;
                } else {
                    ofProducer[received.partition()] = record;
                }
            }
        }
    }

    private String report() {
        var acknowledged = IntStream.range(0, records).filter(each -> acknowledgedAt.get(each) > 0).toArray();
        long lost = Arrays.stream(acknowledged).filter(each -> !consumed.get(each)).count();
        long inTime = Arrays.stream(acknowledged).mapToLong(acknowledgedAt::get)
                .filter(at -> at >= due(firstMeasured) && at < due(records)).count();
        var millis = Arrays.stream(acknowledged).filter(each -> each >= firstMeasured)
                .mapToDouble(each -> (acknowledgedAt.get(each) - due(each)) / 1e6).sorted().toArray();
        var percentiles = millis.length == 0 ? "null" : String.format(
                Locale.ROOT, "{\"p50\":%.3f,\"p99\":%.3f}", millis[millis.length / 2], millis[(int) (millis.length * 0.99)]);
        return String.format(
                Locale.ROOT,
                "{\"publish\":{\"records_per_second\":%.1f},\"ack_ms\":%s,"
                        + "\"errors\":%d,\"lost\":%d,\"duplicates\":%d,\"reordered\":%d}",
                inTime / number("--duration"), percentiles, errors.get(), lost, duplicates, reordered);
    }
}
