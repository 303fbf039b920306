export type { CallOptions } from "./caller.ts";
export { BatchError, type Count, type ReadOptions, type Txn, type TxnResult } from "./calls.ts";
export {
  type Client,
  connect,
  type DeletionOptions,
  type GetOptions,
  type LeaseOptions,
  type LockOptions,
} from "./client.ts";
export {
  AccessDeniedError,
  ConditionFailedError,
  InvalidArgumentError,
  LockLostError,
  LockTakenError,
  OutcomeUnknownError,
  RushKVError,
  SnapshotExpiredError,
  UnavailableError,
} from "./errors.ts";
export type { Change } from "./feed.ts";
export type { LiveMap } from "./live-map.ts";
export type { Lock, Registration } from "./lock.ts";
export type { Call, CallHook, ConnectOptions, Logger } from "./settings.ts";
export type { Snapshot } from "./snapshot.ts";
export type { Transaction } from "./transaction.ts";
export type { Watch, WatchEvent, WatchOptions } from "./watch.ts";
export type {
  AddOptions,
  Condition,
  Entry,
  Keys,
  Operation,
  Outcome,
  Precondition,
  PutOptions,
  Range,
  ScanOptions,
  Value,
  Write,
} from "./wire.ts";
