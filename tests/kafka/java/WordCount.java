import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.StreamsConfig;
import org.apache.kafka.streams.kstream.Consumed;
import org.apache.kafka.streams.kstream.Grouped;
import org.apache.kafka.streams.kstream.Produced;

/** Counts words with Kafka Streams. Arguments: bootstrap, name, input, output, state directory, any SETTING=VALUE. */
public final class WordCount {
    public static void main(String[] arguments) {
        var text = Serdes.String();
        var topology = new StreamsBuilder();
        topology.stream(arguments[2], Consumed.with(text, text))
                .flatMapValues(line -> List.of(line.split(" ")))
                .groupBy((key, word) -> word, Grouped.with(text, text))
                .count()
                .toStream()
                .mapValues(count -> count.toString())
                .to(arguments[3], Produced.with(text, text));
        var config = new HashMap<>(Map.of(
                StreamsConfig.BOOTSTRAP_SERVERS_CONFIG, arguments[0],
                StreamsConfig.APPLICATION_ID_CONFIG, arguments[1],
                StreamsConfig.STATE_DIR_CONFIG, arguments[4]));
        for (var setting : List.of(arguments).subList(5, arguments.length)) {
            var parts = setting.split("=", 2);
            config.put(parts[0], parts[1]);
        }
        var streams = new KafkaStreams(topology.build(), new StreamsConfig(config));
        Runtime.getRuntime().addShutdownHook(new Thread(streams::close));
        streams.start();
    }
}
