package io.github.rushkv;

import static java.nio.charset.StandardCharsets.UTF_8;

import io.github.rushkv.Caller.Effect;
import io.github.rushkv.Caller.Request;
import io.github.rushkv.Link.Response;
import io.github.rushkv.RushKVException.BatchFailed;
import io.github.rushkv.RushKVException.ConditionFailed;
import io.github.rushkv.RushKVException.InvalidArgument;
import io.github.rushkv.RushKVException.OutcomeUnknown;
import java.net.URLEncoder;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.OptionalInt;
import java.util.SortedMap;
import java.util.StringJoiner;
import java.util.TreeMap;
import java.util.function.BooleanSupplier;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import tools.jackson.databind.JsonNode;
import tools.jackson.databind.node.ObjectNode;

/**
 * One method for each route of the HTTP API. The library's own tasks use these, so the hook of the application does not
 * see them.
 *
 * @param source the fields that say where reads come from
 * @param skipsQueue a burst of other calls must not cost a lock
 */
record Calls(Caller caller, long timeout, Map<String, String> source, boolean skipsQueue) {
    private static final int BATCH_GET_KEYS_MAX = 512;

    Calls withTimeout(long millis) {
        return new Calls(caller, Math.max(1, millis), source, skipsQueue);
    }

    Calls withSource(Map<String, String> fields) {
        return new Calls(caller, timeout, fields, skipsQueue);
    }

    Calls skippingQueue() {
        return new Calls(caller, timeout, source, true);
    }

    JsonNode json(String method, String path, Effect effect, JsonNode message) {
        return caller.call(new Request(method, path, effect, message), timeout, skipsQueue, Response::json);
    }

    private ObjectNode fromSource(ObjectNode message) {
        source.forEach(message::put);
        return message;
    }

    private static String queryOf(ObjectNode fields) {
        StringJoiner query = new StringJoiner("&", "?", "");
        fields.forEachEntry((name, value) -> {
            if (value.isValueNode()) {
                query.add(name + "=" + URLEncoder.encode(value.asString(), UTF_8));
            }
        });
        return query.toString();
    }

    Optional<Entry> get(String key) {
        String path = "/v1/value" + queryOf(fromSource(Json.object().put("key", Json.checkKey(key))));
        return caller.call(new Request("GET", path, Effect.READ, new byte[0]), timeout, skipsQueue, response -> {
            if (response.head().getCode() == 404) {
                return Optional.empty();
            }
            String ttl = response.header("rushkv-ttl-ms");
            return Optional.of(new Entry(
                    key,
                    response.body(),
                    response.header("etag").replace("\"", ""),
                    Long.parseUnsignedLong(response.header("rushkv-version")),
                    Long.parseUnsignedLong(response.header("rushkv-create-revision")),
                    Long.parseUnsignedLong(response.header("rushkv-mod-revision")),
                    ttl.isEmpty() ? Optional.empty() : Optional.of(Duration.ofMillis(Long.parseLong(ttl)))));
        });
    }

    List<Optional<Entry>> getMany(List<String> keys) {
        List<Optional<Entry>> found = new ArrayList<>();
        while (found.size() < keys.size()) {
            ObjectNode message = fromSource(Json.object());
            List<String> next = keys.subList(found.size(), Math.min(keys.size(), found.size() + BATCH_GET_KEYS_MAX));
            next.stream().map(Json::checkKey).forEach(message.putArray("keys")::add);
            found.addAll(caller.call(
                    new Request("POST", "/v1/batch-get", Effect.READ, message), timeout, skipsQueue, Calls::entriesOf));
        }
        return found;
    }

    private static List<Optional<Entry>> entriesOf(Response response) {
        List<Optional<Entry>> found = new ArrayList<>();
        for (JsonNode result : response.json().path("results")) {
            if (result.has("error")) {
                throw RushKVException.of(result.path("error"));
            }
            if (result.has("not_read")) {
                break;
            }
            found.add(result.optional("record").map(Entry::of));
        }
        return found;
    }

    JsonNode scanPage(ObjectNode fields, int limit, String token) {
        return json(
                "GET",
                "/v1/kv",
                Effect.READ,
                fromSource(fields.deepCopy()).put("limit", limit).put("page_token", token));
    }

    Outcome write(Op write) {
        return write(write, () -> false);
    }

    /** See {@link Request#persists}. */
    Outcome write(Op write, BooleanSupplier persists) {
        String query = queryOf(write.fields);
        Request request = switch (write.name) {
            case "put" -> new Request("PUT", "/v1/value" + query, Effect.WRITE, write.value);
            case "delete" -> new Request("DELETE", "/v1/value" + query, Effect.WRITE, write.value);
            case "add", "touch" -> new Request("POST", "/v1/" + write.name + query, Effect.WRITE, write.value);
            default -> throw new InvalidArgument("a " + write.name + " is no write; use it in a transaction");
        };
        JsonNode precondition = write.fields.path("precondition");
        if (precondition.has("absent")) {
            request.headers = Map.of("if-none-match", "*");
        } else if (!precondition.isEmpty()) {
            request.headers = Map.of(
                    "if-match",
                    precondition.has("exists") ? "*" : precondition.path("etag").toString());
        }
        request.persists = persists;
        return caller.call(request, timeout, skipsQueue, response -> Outcome.of(response.json()));
    }

    /** The writes to one partition fail together, so those that are repeated are the same request for their leader. */
    List<Outcome> batch(List<Op> writes) {
        SortedMap<Integer, JsonNode> pending = new TreeMap<>();
        IntStream.range(0, writes.size())
                .forEach(index -> pending.put(index, writes.get(index).toJson()));
        SortedMap<Integer, Outcome> outcomes = new TreeMap<>();
        SortedMap<Integer, RushKVException> failures = new TreeMap<>();
        Request request = new Request("POST", "/v1/batch-write", Effect.WRITE, batchOf(pending));
        try {
            caller.call(request, timeout, skipsQueue, response -> {
                List<RushKVException> temporary = new ArrayList<>();
                var results = response.json().path("outcomes").iterator();
                for (int index : List.copyOf(pending.keySet())) {
                    JsonNode result = results.next();
                    RushKVException error =
                            result.optional("error").map(RushKVException::of).orElse(null);
                    if (error == null) {
                        outcomes.put(index, Outcome.of(result.iterator().next()));
                    } else if (error.isTemporary()) {
                        temporary.add(error);
                        continue;
                    } else {
                        boolean isOpen = request.isInDoubt() && !(error instanceof ConditionFailed);
                        failures.put(index, isOpen ? new OutcomeUnknown("the write may have happened", error) : error);
                    }
                    pending.remove(index);
                }
                request.body = Json.MAPPER.writeValueAsBytes(batchOf(pending));
                if (!temporary.isEmpty()) {
                    throw temporary.stream()
                            .max(Comparator.comparing(RushKVException::mayHaveHappened))
                            .orElseThrow();
                }
                return outcomes;
            });
        } catch (RushKVException error) {
            if (pending.size() == writes.size()) {
                throw error;
            }
            pending.keySet().forEach(index -> failures.put(index, error));
        }
        if (!failures.isEmpty()) {
            throw new BatchFailed(
                    failures, failures.firstKey(), failures.firstEntry().getValue());
        }
        return List.copyOf(outcomes.values());
    }

    private static ObjectNode batchOf(SortedMap<Integer, JsonNode> writes) {
        return Json.object().set("operations", Json.MAPPER.createArrayNode().addAll(writes.values()));
    }

    TxnResult txn(List<Condition> when, List<Op> then, List<Op> otherwise) {
        ObjectNode message = Json.object();
        when.stream().map(condition -> condition.json).forEach(message.putArray("conditions")::add);
        then.stream().map(Op::toJson).forEach(message.putArray("then")::add);
        otherwise.stream().map(Op::toJson).forEach(message.putArray("otherwise")::add);
        boolean onlyReads = Stream.concat(then.stream(), otherwise.stream()).allMatch(Op::isRead);
        JsonNode response = json("POST", "/v1/txn", onlyReads ? Effect.READ : Effect.WRITE, message);
        return new TxnResult(
                response.path("succeeded").asBoolean()
                        ? OptionalInt.empty()
                        : OptionalInt.of(response.path("failed_condition").asInt()),
                response.path("results")
                        .valueStream()
                        .map(result -> Outcome.of(result.iterator().next()))
                        .toList());
    }

    /** Returns the total, and adds to the counts of the prefixes. */
    Count count(ObjectNode fields, Map<String, Count> prefixes) {
        while (true) {
            JsonNode step = json("POST", "/v1/count", Effect.READ, fields);
            for (JsonNode found : step.path("prefixes")) {
                prefixes.merge(Json.textIn(found, "prefix"), Count.of(found), Count::plus);
            }
            if (!step.has("page_token")) {
                return Count.of(step);
            }
            fields.set("page_token", step.path("page_token"));
        }
    }

    /** The first step deletes nothing. */
    String beginDeletion(Keys keys) {
        return json("POST", "/v1/delete-range", Effect.READ, keys.toRange())
                .path("page_token")
                .asString();
    }

    long finishDeletion(Keys keys, String first) {
        // Without a token, the node would begin a new deletion.
        if (first.isEmpty()) {
            throw new InvalidArgument("the token is empty; pass the result of beginDeletion");
        }
        long deleted = 0;
        for (String token = first; !token.isEmpty(); ) {
            try {
                JsonNode step = json(
                        "POST", "/v1/delete-range", Effect.STEP, keys.toRange().put("page_token", token));
                deleted = step.path("deleted").asLong();
                token = step.path("page_token").asString("");
            } catch (RushKVException error) {
                String message = "the deletion has stopped after " + deleted + " keys: " + error.getMessage();
                throw token.equals(first) ? error : new OutcomeUnknown(message, error);
            }
        }
        return deleted;
    }
}
