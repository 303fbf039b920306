// Takes one sample for benches/run survey, with our library or with jetcd. ../../suite/survey/libraries.py has the
// arguments.

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.KV;
import io.github.rushkv.RushKV;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Collections;
import java.util.List;
import java.util.Locale;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.ThreadLocalRandom;
import java.util.function.Consumer;
import java.util.function.Function;

final class Sample {
    /** Beside three busy nodes, the compiler of the JVM needs this long. */
    private static final double WARM_UP_SECONDS = 20;

    private static final int WARM_UP_CALLERS = 64;
    private static final byte[] VALUE = new byte[100];

    private record Store(Function<String, byte[]> get, Consumer<String> put) {}

    private Sample() {}

    static void main(String[] arguments) throws Exception {
        ThreadLocalRandom.current().nextBytes(VALUE);
        Store store = "etcd".equals(arguments[0]) ? etcd(arguments[1]) : rushkv(arguments[1]);
        List<String> keys = Files.readAllLines(Path.of(arguments[2]));
        Consumer<String> get = key -> {
            if (store.get().apply(key).length != VALUE.length) {
                throw new IllegalStateException(key + " has a wrong value");
            }
        };
        Consumer<String> operation = "put".equals(arguments[3]) ? store.put() : get;
        sample(operation, keys, WARM_UP_CALLERS, WARM_UP_SECONDS);
        System.out.println(sample(operation, keys, Integer.parseInt(arguments[4]), Double.parseDouble(arguments[5])));
        System.exit(0);
    }

    private static Store rushkv(String addresses) {
        RushKV kv = RushKV.connect(addresses);
        return new Store(key -> kv.get(key).orElseThrow().value(), key -> kv.put(key, VALUE));
    }

    private static Store etcd(String addresses) {
        KV kv = Client.builder().target("ip:///" + addresses).build().getKVClient();
        Function<String, ByteSequence> bytes = key -> ByteSequence.from(key, StandardCharsets.UTF_8);
        return new Store(
                key -> kv.get(bytes.apply(key)).join().getKvs().getFirst().getValue().getBytes(),
                key -> kv.put(bytes.apply(key), ByteSequence.from(VALUE)).join());
    }

    private static String sample(Consumer<String> operation, List<String> keys, int callers, double seconds)
            throws Exception {
        long start = System.nanoTime();
        Callable<Long> caller = () -> {
            long operations = 0;
            for (; System.nanoTime() - start < seconds * 1e9; operations++) {
                operation.accept(keys.get(ThreadLocalRandom.current().nextInt(keys.size())));
            }
            return operations;
        };
        long operations = 0;
        try (ExecutorService threads = Executors.newFixedThreadPool(callers)) {
            for (Future<Long> done : threads.invokeAll(Collections.nCopies(callers, caller))) {
                operations += done.get();
            }
        }
        double took = (System.nanoTime() - start) / 1e9;
        return String.format(Locale.ROOT, "{\"operations\": %d, \"seconds\": %f}", operations, took);
    }
}
