import java.time.Duration;
import org.apache.flink.api.common.functions.RichMapFunction;
import org.apache.flink.api.common.serialization.SimpleStringSchema;
import org.apache.flink.api.common.state.CheckpointListener;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.configuration.RestOptions;
import org.apache.flink.configuration.RestartStrategyOptions;
import org.apache.flink.connector.base.DeliveryGuarantee;
import org.apache.flink.connector.kafka.sink.KafkaRecordSerializationSchema;
import org.apache.flink.connector.kafka.sink.KafkaSink;
import org.apache.flink.connector.kafka.sink.TransactionNamingStrategy;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;

/**
 * Writes the numbers from 1 through Flink's exactly-once sink, and fails twice on the way. Arguments: bootstrap, topic,
 * the last number, the naming strategy of transactions.
 */
public final class FailingSequence {
    private static final int FAILURES = 2;

    public static void main(String[] arguments) throws Exception {
        var config = new Configuration()
                .set(RestOptions.BIND_ADDRESS, "127.0.0.1")
                .set(RestartStrategyOptions.RESTART_STRATEGY, "fixed-delay")
                .set(RestartStrategyOptions.RESTART_STRATEGY_FIXED_DELAY_ATTEMPTS, FAILURES)
                .set(RestartStrategyOptions.RESTART_STRATEGY_FIXED_DELAY_DELAY, Duration.ofMillis(100));
        var flink = StreamExecutionEnvironment.createLocalEnvironment(1, config);
        flink.enableCheckpointing(500);
        var records = KafkaRecordSerializationSchema.<String>builder()
                .setTopic(arguments[1])
                .setKeySerializationSchema(new SimpleStringSchema())
                .setValueSerializationSchema(new SimpleStringSchema());
        var sink = KafkaSink.<String>builder()
                .setBootstrapServers(arguments[0])
                .setRecordSerializer(records.build())
                .setDeliveryGuarantee(DeliveryGuarantee.EXACTLY_ONCE)
                .setTransactionalIdPrefix(arguments[1])
                .setTransactionNamingStrategy(TransactionNamingStrategy.valueOf(arguments[3]))
                // Flink's default of an hour is above Kafka's default limit.
                .setProperty("transaction.timeout.ms", "900000");
        flink.fromSequence(1, Long.parseLong(arguments[2])).map(new Failing()).sinkTo(sink.build());
        flink.execute();
    }

    /** The first attempt fails inside a transaction, and the second when a checkpoint completes. */
    private static final class Failing extends RichMapFunction<Long, String> implements CheckpointListener {
        private static final long serialVersionUID = 1;
        private int checkpoints;
        private int sinceCheckpoint;

        @Override
        public String map(Long number) throws InterruptedException {
            if (attempt() < FAILURES) {
                Thread.sleep(10);
            }
            if (attempt() == 0 && checkpoints >= 2 && ++sinceCheckpoint == 20) {
                throw new IllegalStateException("planned failure in a transaction");
            }
            return number.toString();
        }

        @Override
        public void notifyCheckpointComplete(long checkpoint) {
            sinceCheckpoint = 0;
            if (++checkpoints == 2 && attempt() == 1) {
                throw new IllegalStateException("planned failure after a checkpoint");
            }
        }

        private int attempt() {
            return getRuntimeContext().getTaskInfo().getAttemptNumber();
        }
    }
}
