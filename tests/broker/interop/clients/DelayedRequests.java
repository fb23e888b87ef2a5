import java.util.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.serialization.*;

/** Runs one producer call per input line, and prints "ok" or the exception's name. */
public class DelayedRequests {
    public static void main(String[] arguments) throws Exception {
        Map<String, Object> settings = Map.of(
                "bootstrap.servers", arguments[0], "transactional.id", "delayed",
                "request.timeout.ms", 2000, "linger.ms", 0);
        try (var producer =
                new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
            producer.initTransactions();
            for (var input = new Scanner(System.in); input.hasNextLine(); ) {
                String[] words = input.nextLine().split(" ");
                try {
                    switch (words[0]) {
                        case "begin" -> producer.beginTransaction();
                        case "commit" -> producer.commitTransaction();
                        case "abort" -> producer.abortTransaction();
                        default -> producer.send(
                                new ProducerRecord<>("t", Integer.valueOf(words[1]), null, words[0]))
                                .get();
                    }
                    System.out.println("ok");
                } catch (Exception failure) {
                    System.out.println(failure);
                }
            }
        }
    }
}
