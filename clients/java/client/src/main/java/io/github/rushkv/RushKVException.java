package io.github.rushkv;

import java.util.List;
import java.util.Map;
import org.jspecify.annotations.Nullable;
import tools.jackson.databind.JsonNode;

/** The base of all errors from a call. Unless {@link #mayHaveHappened()}, a write had no effect, and never will. */
@SuppressWarnings("serial")
public class RushKVException extends RuntimeException {
    private final String reason;
    private Map<String, String> metadata = Map.of();

    RushKVException(String reason, String message, @Nullable Throwable cause) {
        super(message, cause);
        this.reason = reason;
    }

    /** Returns a stable identifier, such as {@code QUOTA_EXCEEDED}. */
    public String reason() {
        return reason;
    }

    /** Returns details from the node, such as {@code current_version}. */
    public Map<String, String> metadata() {
        return metadata;
    }

    /** Returns whether a write may have taken effect, or may still do so. */
    public boolean mayHaveHappened() {
        return false;
    }

    boolean is(String... reasons) {
        return List.of(reasons).contains(reason);
    }

    /** Whether the same call may succeed later, without anyone's help. */
    boolean isTemporary() {
        return this instanceof Unavailable || is("OUTCOME_UNKNOWN");
    }

    /** Converts the error of a request, or of an operation in a batch. */
    static RushKVException of(JsonNode problem) {
        String reason = problem.path("reason").asString();
        String message =
                problem.path(problem.has("detail") ? "detail" : "message").asString();
        RushKVException error = switch (reason) {
            case "INVALID_ARGUMENT", "TOO_LARGE" -> new InvalidArgument(reason, message);
            case "UNAUTHENTICATED", "PERMISSION_DENIED" -> new AccessDenied(reason, message);
            case "PRECONDITION_FAILED" -> new ConditionFailed(message);
            case "SNAPSHOT_EXPIRED" -> new SnapshotExpired(message);
            case "UNAVAILABLE", "WRONG_CLUSTER", "MOVED", "OVERLOADED", "SHUTTING_DOWN", "DEADLINE_EXCEEDED" ->
                new Unavailable(reason, message, null);
            // This attempt had no effect. Only the caller knows about earlier ones.
            case "SINCE_REQUIRED", "REQUEST_FORGOTTEN" -> new Unavailable(reason, message, null);
            default ->
                problem.path("happened").asString().equals("no")
                        ? new RushKVException(reason, message, null)
                        : new OutcomeUnknown(reason, message, null);
        };
        error.metadata = Json.strings(problem.path("metadata"));
        return error;
    }

    /** An argument is invalid, or too large. */
    public static final class InvalidArgument extends RushKVException {
        InvalidArgument(String message) {
            this("INVALID_ARGUMENT", message);
        }

        private InvalidArgument(String reason, String message) {
            super(reason, message, null);
        }
    }

    /** The token is not accepted, or its user lacks a right. */
    public static final class AccessDenied extends RushKVException {
        private AccessDenied(String reason, String message) {
            super(reason, message, null);
        }
    }

    /** A precondition does not hold, an addition is impossible, or a transaction kept having conflicts. */
    public static final class ConditionFailed extends RushKVException {
        ConditionFailed(String message) {
            super("PRECONDITION_FAILED", message, null);
        }
    }

    /** The cluster has not served the call in time. A write had no effect, so you can make it again. */
    public static final class Unavailable extends RushKVException {
        Unavailable(String message, @Nullable Throwable cause) {
            this("UNAVAILABLE", message, cause);
        }

        private Unavailable(String reason, String message, @Nullable Throwable cause) {
            super(reason, message, cause);
        }
    }

    /** A write may have happened, or may still happen. */
    public static final class OutcomeUnknown extends RushKVException {
        OutcomeUnknown(String message, @Nullable Throwable cause) {
            this("OUTCOME_UNKNOWN", message, cause);
        }

        private OutcomeUnknown(String reason, String message, @Nullable Throwable cause) {
            super(reason, message, cause);
        }

        @Override
        public boolean mayHaveHappened() {
            return true;
        }
    }

    /** The thread was interrupted before a write could happen. Its interrupt flag is still set. */
    public static final class Interrupted extends RushKVException {
        Interrupted() {
            super("INTERRUPTED", "the thread was interrupted", null);
        }
    }

    /** The snapshot has ended. Open a new one, and read everything again. */
    public static final class SnapshotExpired extends RushKVException {
        private SnapshotExpired(String message) {
            super("SNAPSHOT_EXPIRED", message, null);
        }
    }

    /** The lock was lost before its release. */
    public static final class LockLost extends RushKVException {
        LockLost(String message) {
            super("LOST", message, null);
        }
    }

    /** Some writes of a batch have failed. The others have taken effect. */
    public static final class BatchFailed extends RushKVException {
        private final Map<Integer, RushKVException> failures;

        BatchFailed(Map<Integer, RushKVException> failures, int index, RushKVException first) {
            super(first.reason(), "write " + index + " of the batch has failed: " + first.getMessage(), first);
            this.failures = Map.copyOf(failures);
        }

        /** Returns the error of each write that has failed, by its position in the batch. */
        public Map<Integer, RushKVException> failures() {
            return failures;
        }

        @Override
        public boolean mayHaveHappened() {
            return true;
        }
    }
}
