import java.time.Duration;
import java.util.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.errors.*;
import org.apache.kafka.common.serialization.*;

/** Commits, aborts and is fenced, and prints what a read_committed consumer sees. */
public class JavaTransactions {
    static KafkaProducer<String, String> producer(String servers) {
        Map<String, Object> settings =
                Map.of("bootstrap.servers", servers, "transactional.id", "java");
        var made = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer());
        made.initTransactions();
        return made;
    }

    public static void main(String[] arguments) throws Exception {
        String servers = arguments[0], topic = arguments[1];
        var place = new TopicPartition(topic, 0);
        Map<String, Object> settings = Map.of(
                "bootstrap.servers", servers, "group.id", "java", "enable.auto.commit", false,
                "isolation.level", "read_committed", "auto.offset.reset", "earliest");
        try (var old = producer(servers);
                var consumer = new KafkaConsumer<>(
                        settings, new StringDeserializer(), new StringDeserializer())) {
            long offset = 0;
            for (String value : List.of("committed", "aborted", "fenced")) {
                old.beginTransaction();
                old.send(new ProducerRecord<>(topic, 0, null, value)).get();
                old.sendOffsetsToTransaction(
                        Map.of(place, new OffsetAndMetadata(++offset)), consumer.groupMetadata());
                if (value.equals("committed")) old.commitTransaction();
                if (value.equals("aborted")) old.abortTransaction();
            }
            try (var successor = producer(servers)) {
                successor.beginTransaction();
                successor.send(new ProducerRecord<>(topic, 0, null, "last"));
                successor.commitTransaction();
            }
            try {
                old.commitTransaction();
            } catch (ProducerFencedException | InvalidProducerEpochException fenced) {
                System.out.println(fenced.getClass().getSimpleName());
            }
            System.out.println("offset " + consumer.committed(Set.of(place)).get(place).offset());
            consumer.assign(List.of(place));
            consumer.seek(place, 0);
            while (consumer.position(place) < 8) {
                for (var record : consumer.poll(Duration.ofMillis(100))) {
                    System.out.println(record.offset() + " " + record.value());
                }
            }
        }
    }
}
