/** The base of all errors from a call. */
export class RushKVError extends Error {
  /** A stable identifier, such as `QUOTA_EXCEEDED`. */
  readonly reason: string;
  /** Details from the node, such as `current_version`. */
  readonly metadata: Readonly<Record<string, string>>;
  /** Whether a write took effect. After `no`, it never will. */
  readonly happened: "no" | "unknown" = "no";

  constructor(reason: string, message: string, details: Details = {}) {
    super(message, details);
    this.name = new.target.name;
    this.reason = reason;
    this.metadata = details.metadata ?? {};
  }
}

interface Details extends ErrorOptions {
  metadata?: Record<string, string> | undefined;
}

/** An argument is invalid, or too large. */
export class InvalidArgumentError extends RushKVError {}

/** The token is not accepted, or its user lacks a right. */
export class AccessDeniedError extends RushKVError {}

/** A precondition does not hold, an addition is impossible, or a transaction kept having conflicts. */
export class ConditionFailedError extends RushKVError {}

/** The cluster has not served the call in time. A write had no effect, so you can make it again. */
export class UnavailableError extends RushKVError {}

/** A write may have happened, or may still happen. */
export class OutcomeUnknownError extends RushKVError {
  override readonly happened = "unknown";
}

/** The snapshot has ended. Open a new one, and read everything again. */
export class SnapshotExpiredError extends RushKVError {}

/** Someone else holds the lock. */
export class LockTakenError extends RushKVError {}

/** The lock was lost before its release. */
export class LockLostError extends RushKVError {}

/** An error as a node sends it. That of an operation in a batch has `message` instead of `detail`. */
export interface Problem {
  reason: string;
  happened: string;
  detail?: string;
  message?: string;
  metadata?: Record<string, string>;
}

const CLASSES: Record<string, typeof RushKVError> = {
  INVALID_ARGUMENT: InvalidArgumentError,
  TOO_LARGE: InvalidArgumentError,
  UNAUTHENTICATED: AccessDeniedError,
  PERMISSION_DENIED: AccessDeniedError,
  PRECONDITION_FAILED: ConditionFailedError,
  SNAPSHOT_EXPIRED: SnapshotExpiredError,
  UNAVAILABLE: UnavailableError,
  WRONG_CLUSTER: UnavailableError,
  MOVED: UnavailableError,
  OVERLOADED: UnavailableError,
  SHUTTING_DOWN: UnavailableError,
  DEADLINE_EXCEEDED: UnavailableError,
  SINCE_REQUIRED: UnavailableError,
  // This attempt had no effect. Only the caller knows about earlier ones.
  REQUEST_FORGOTTEN: UnavailableError,
};

export function errorOf({ reason, happened, detail, message, metadata }: Problem): RushKVError {
  const Class = CLASSES[reason] ?? (happened === "no" ? RushKVError : OutcomeUnknownError);
  return new Class(reason, detail ?? message ?? reason, { metadata });
}

export function invalid(message: string): InvalidArgumentError {
  return new InvalidArgumentError("INVALID_ARGUMENT", message);
}

export function unavailable(message: string, cause?: unknown): UnavailableError {
  return new UnavailableError("UNAVAILABLE", message, cause ? { cause } : {});
}

export function unknown(message: string, cause?: unknown): OutcomeUnknownError {
  return new OutcomeUnknownError("OUTCOME_UNKNOWN", message, cause ? { cause } : {});
}

export function conditionFailed(message: string): ConditionFailedError {
  return new ConditionFailedError("PRECONDITION_FAILED", message);
}

/** Returns whether the same call may succeed later, without anyone's help. */
export function isTemporary(error: unknown): error is RushKVError {
  return error instanceof UnavailableError || (error instanceof RushKVError && error.reason === "OUTCOME_UNKNOWN");
}

export function messageOf(error: unknown): string {
  // Connecting to a name with several addresses fails with one error for each, and without a message.
  if (error instanceof AggregateError) return messageOf(error.errors[0]);
  return error instanceof Error ? error.message : String(error);
}
