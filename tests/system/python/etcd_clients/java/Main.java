import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.options.WatchOption;
import java.nio.charset.StandardCharsets;
import java.util.concurrent.CompletableFuture;

/** Takes a lock, and follows a watch, at the URL in the argument. The exit code is 0 if both work. */
public class Main {
  static ByteSequence bytes(String text) {
    return ByteSequence.from(text, StandardCharsets.UTF_8);
  }

  public static void main(String[] args) throws Exception {
    try (Client client = Client.builder().endpoints(args[0]).build()) {
      long first = client.getLeaseClient().grant(600).get().getID();
      long second = client.getLeaseClient().grant(600).get().getID();
      var held = client.getLockClient().lock(bytes("lock"), first).get();
      var waiting = client.getLockClient().lock(bytes("lock"), second);

      var arrival = new CompletableFuture<ByteSequence>();
      var fromNow = WatchOption.builder().withRevision(held.getHeader().getRevision()).build();
      client.getWatchClient().watch(bytes("java"), fromNow, response -> arrival.complete(response.getEvents().get(0).getKeyValue().getValue()));
      client.getKVClient().put(bytes("java"), bytes("hello")).get();
      if (!arrival.get().equals(bytes("hello"))) {
        throw new AssertionError("the watch has another value");
      }

      long released = client.getLockClient().unlock(held.getKey()).get().getHeader().getRevision();
      if (waiting.get().getHeader().getRevision() < released) {
        throw new AssertionError("two clients have held the lock");
      }
    }
  }
}
