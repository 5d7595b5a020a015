import java.time.Duration;
import java.util.Map;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.StreamsConfig;
import org.apache.kafka.streams.kstream.Consumed;
import org.apache.kafka.streams.kstream.Materialized;
import org.apache.kafka.streams.kstream.Produced;
import org.apache.kafka.streams.state.Stores;

/**
 * Joins each order with the price at its time, from a versioned store.
 * Arguments: bootstrap, name, prices, orders, output, state directory.
 */
public final class PriceAtOrderTime {
    public static void main(String[] arguments) {
        var text = Serdes.String();
        var topology = new StreamsBuilder();
        var store = Stores.persistentVersionedKeyValueStore("prices", Duration.ofHours(1));
        var prices = topology.table(arguments[2], Consumed.with(text, text), Materialized.<String, String>as(store));
        topology.stream(arguments[3], Consumed.with(text, text))
                .leftJoin(prices, (order, price) -> order + " at " + price)
                .to(arguments[4], Produced.with(text, text));
        var config = new StreamsConfig(Map.of(
                StreamsConfig.BOOTSTRAP_SERVERS_CONFIG, arguments[0],
                StreamsConfig.APPLICATION_ID_CONFIG, arguments[1],
                StreamsConfig.STATE_DIR_CONFIG, arguments[5]));
        var streams = new KafkaStreams(topology.build(), config);
        Runtime.getRuntime().addShutdownHook(new Thread(streams::close));
        streams.start();
    }
}
