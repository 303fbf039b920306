package io.github.rushkv;

import static java.lang.System.Logger.Level.INFO;
import static java.lang.System.Logger.Level.WARNING;

import io.github.rushkv.Link.Message;
import io.github.rushkv.Link.Response;
import io.github.rushkv.RushKVException.InvalidArgument;
import io.github.rushkv.RushKVException.Unavailable;
import io.github.rushkv.Target.Address;
import java.util.ArrayList;
import java.util.Collections;
import java.util.Comparator;
import java.util.HashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import javax.net.ssl.SSLSocketFactory;
import org.jspecify.annotations.Nullable;
import tools.jackson.databind.JsonNode;

/**
 * Finds the nodes of a cluster, and chooses one that works. Any node serves any call, so all calls go to the same one.
 */
final class Nodes {
    static final System.Logger LOG = System.getLogger("io.github.rushkv");

    /** How long the other addresses have to show that they lead to another cluster. */
    private static final long DISCOVERY_GRACE = 250;

    private static final long IDENTIFY_TIMEOUT = 5000;
    private static final long REFRESH_INTERVAL = 3000;
    private static final long PROBE_PAUSE_MAX = 2000;

    final Credentials credentials;
    private final List<Address> configured;
    private final @Nullable SSLSocketFactory tls;

    /** The first one is in use. The list is replaced, and never changed. */
    private volatile List<Link> links;

    /** The nodes that have failed, each with the thread that probes it. */
    private final Map<Link, Thread> down = new ConcurrentHashMap<>();

    private volatile @Nullable Identity identity;
    private volatile boolean isClosed;
    private @Nullable CompletableFuture<Identity> discovery;

    record Identity(String cluster, String user, List<Address> addresses, List<String> ancestors) {}

    private record Answer(
            Link link,
            @Nullable Identity identity,
            @Nullable RushKVException error) {}

    Nodes(List<Address> configured, @Nullable SSLSocketFactory tls, Credentials credentials) {
        this.configured = configured;
        this.tls = tls;
        this.credentials = credentials;
        // This spreads clients over the nodes.
        List<Link> shuffled =
                new ArrayList<>(configured.stream().map(this::linkTo).toList());
        Collections.shuffle(shuffled);
        links = shuffled;
    }

    boolean hasCluster() {
        return identity != null;
    }

    boolean isClosed() {
        return isClosed;
    }

    /** Returns the id of the cluster. Until that is known, concurrent calls share one attempt to reach it. */
    String cluster(long millis) {
        if (isClosed) {
            throw closed();
        }
        Identity known = identity;
        known = known == null ? Time.within(discovery(), millis) : known;
        if (known == null) {
            throw new Unavailable("no response in time from " + configured, null);
        }
        return known.cluster();
    }

    static RushKVException closed() {
        return new RushKVException("CLOSED", "the client is closed", null);
    }

    Link pick() {
        List<Link> all = links;
        return all.stream().filter(link -> !down.containsKey(link)).findFirst().orElse(all.getFirst());
    }

    /** Request ids belong to a user, so a replaced token must not change it. */
    Map<String, String> headers() {
        Map<String, String> headers = new HashMap<>();
        Identity known = identity;
        if (credentials.token() instanceof String token) {
            headers.put("authorization", "Bearer " + token);
        }
        if (known != null && !known.user().isEmpty() && credentials.canChange()) {
            headers.put("rushkv-user", known.user());
        }
        return headers;
    }

    /** Decides whether to use another node after a temporary error. */
    synchronized void report(Link link, RushKVException error) {
        if (error.is("SHUTTING_DOWN", "WRONG_CLUSTER")) {
            markDown(link, error);
        }
        boolean isAboutNode = !error.is("OVERLOADED", "SINCE_REQUIRED", "REQUEST_FORGOTTEN");
        if (isAboutNode && !error.metadata().containsKey("locked")) {
            links = links.stream().sorted(Comparator.comparing(link::equals)).toList();
        }
    }

    void markUp(Link link) {
        if (down.remove(link) != null && hasCluster()) {
            LOG.log(INFO, () -> "node is available again: " + link.address);
        }
    }

    synchronized void close() {
        isClosed = true;
        links.forEach(this::drop);
    }

    private synchronized CompletableFuture<Identity> discovery() {
        if (discovery == null || discovery.isCompletedExceptionally()) {
            discovery = CompletableFuture.supplyAsync(this::discover, Thread::startVirtualThread);
        }
        return discovery;
    }

    private Identity discover() {
        List<Answer> answers = askAll();
        List<Answer> found =
                answers.stream().filter(answer -> answer.identity() != null).toList();
        if (found.isEmpty()) {
            List<RushKVException> errors = answers.stream().map(Answer::error).toList();
            throw explain(errors);
        }
        if (found.stream().map(answer -> answer.identity().cluster()).distinct().count() > 1) {
            var list = found.stream()
                    .map(answer -> answer.link().address + " is in "
                            + answer.identity().cluster());
            throw new InvalidArgument("the addresses lead to different clusters: " + list.toList());
        }
        Answer first = found.getFirst();
        synchronized (this) {
            links = links.stream()
                    .sorted(Comparator.comparing(link -> !link.equals(first.link())))
                    .toList();
            learn(first.link(), first.identity());
        }
        Thread.startVirtualThread(() -> {
            for (Time.sleep(REFRESH_INTERVAL); !isClosed; Time.sleep(REFRESH_INTERVAL)) {
                probe(pick());
            }
        });
        return first.identity();
    }

    /** Returns the error if no node has ever answered. A refusal from a node says more than an address without one. */
    private RushKVException explain(List<RushKVException> errors) {
        RushKVException first = errors.stream()
                .filter(error -> !error.isTemporary())
                .findFirst()
                .orElse(errors.getFirst());
        // That is the only reason for a node to call this request invalid, and its own hint is meant for curl.
        if (tls == null && first instanceof InvalidArgument) {
            return new InvalidArgument("the node requires TLS; use the URL that rushkvctl user add prints");
        }
        String hint = tls == null
                ? "check that a node runs there"
                : "check that a node runs there, and that the URL has its ?ca=HASH; without TLS, use HOST:PORT instead of a URL";
        return first.isTemporary() ? new Unavailable(first.getMessage() + "; " + hint, first.getCause()) : first;
    }

    private List<Answer> askAll() {
        List<Link> asked = links;
        BlockingQueue<Answer> arriving = new LinkedBlockingQueue<>();
        asked.forEach(link -> Thread.startVirtualThread(() -> arriving.add(identify(link))));
        List<Answer> answers = new ArrayList<>();
        long deadline = Time.now() + Time.FOREVER;
        try {
            while (answers.size() < asked.size()
                    && arriving.poll(deadline - Time.now(), TimeUnit.MILLISECONDS) instanceof Answer answer) {
                answers.add(answer);
                deadline = answer.identity() == null ? deadline : Math.min(deadline, Time.now() + DISCOVERY_GRACE);
            }
        } catch (InterruptedException _) {
            throw Time.interrupted();
        }
        return answers;
    }

    private Answer identify(Link link) {
        try {
            var request = new Message("POST", "/v1/rpc/Cluster/Identify", headers(), new byte[0]);
            Response response = link.exchange(request, IDENTIFY_TIMEOUT);
            JsonNode json = response.json();
            if (!json.has("cluster_id")) {
                throw response.problem();
            }
            var addresses = json.path("addresses").valueStream().map(text -> Address.parse(text.asString()));
            var found = new Identity(
                    json.path("cluster_id").asString(),
                    json.path("user").asString(""),
                    addresses.filter(Objects::nonNull).toList(),
                    json.path("ancestors").valueStream().map(JsonNode::asString).toList());
            return new Answer(link, found, null);
        } catch (RushKVException error) {
            return new Answer(link, null, error);
        } catch (RuntimeException error) {
            return new Answer(link, null, new Unavailable(link.address + ": " + error, error));
        }
    }

    private void probe(Link link) {
        if (identify(link).identity() instanceof Identity found && hasCluster()) {
            learn(link, found);
        }
    }

    private synchronized void learn(Link link, Identity found) {
        Identity known = Objects.requireNonNullElse(identity, found);
        // After a restore or a recovery, the client follows once no node of the old cluster serves it.
        boolean isHeir =
                found.ancestors().contains(known.cluster()) && down.keySet().containsAll(links);
        if (isClosed || !found.cluster().equals(known.cluster()) && !isHeir) {
            markDown(link, new Unavailable(link.address + " belongs to another cluster", null));
            return;
        }
        markUp(link);
        identity = found;
        Set<Address> wanted = new LinkedHashSet<>(configured);
        wanted.addAll(found.addresses());
        List<Link> kept = new ArrayList<>();
        for (Link other : links) {
            if (wanted.remove(other.address)) {
                kept.add(other);
            } else {
                drop(other);
            }
        }
        wanted.forEach(address -> kept.add(linkTo(address)));
        links = kept;
    }

    private synchronized void markDown(Link link, RushKVException error) {
        if (isClosed || down.containsKey(link) || !links.contains(link)) {
            return;
        }
        // Before that, the call reports the error.
        if (hasCluster()) {
            LOG.log(WARNING, () -> "node is unavailable: " + error.getMessage());
        }
        Thread prober = Thread.ofVirtual().unstarted(() -> {
            for (int failures = 5; Thread.currentThread().equals(down.get(link)); failures++) {
                Time.sleep(Time.backoff(failures, PROBE_PAUSE_MAX));
                if (down.containsKey(link)) {
                    probe(link);
                }
            }
        });
        down.put(link, prober);
        prober.start();
    }

    private void drop(Link link) {
        down.remove(link);
        link.close();
    }

    private Link linkTo(Address address) {
        return new Link(address, tls, this::markDown);
    }
}
