import java.io.BufferedReader;
import java.io.ByteArrayOutputStream;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.lang.reflect.InvocationTargetException;
import java.util.Arrays;
import org.apache.kafka.common.utils.internals.Exit;

/**
 * Runs Kafka's tools in one JVM. Each input line is a class and its arguments, separated by tabs.
 * Each output line is the exit status, a tab, and the tool's output with NUL for line breaks.
 */
public class ToolRunner {
    static Integer status;
    static String printed;

    public static void main(String[] ignored) throws Exception {
        PrintStream results = System.out;
        ByteArrayOutputStream output = new ByteArrayOutputStream();
        Exit.setExitProcedure((code, message) -> {
            if (status == null) { // A tool may catch the error, print it and exit again.
                status = code;
                printed = output.toString();
            }
            throw new Error("exit");
        });
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in));
        System.setOut(new PrintStream(output, true));
        System.setErr(System.out);
        for (String line; (line = input.readLine()) != null; ) {
            String[] words = line.split("\t");
            status = null;
            printed = null;
            output.reset();
            try {
                Object arguments = Arrays.copyOfRange(words, 1, words.length);
                Class.forName(words[0]).getMethod("main", String[].class).invoke(null, arguments);
            } catch (InvocationTargetException failure) {
                if (status == null) {
                    status = 1;
                    failure.getCause().printStackTrace();
                }
            }
            String text = printed == null ? output.toString() : printed;
            results.println((status == null ? 0 : status) + "\t" + text.replace('\n', '\0'));
        }
        Runtime.getRuntime().halt(0);
    }
}
