import { invalid } from "../errors.ts";
import { checkFields } from "../wire.ts";

/** A misplaced client or URL must not leave an adapter with the cluster of the environment. */
export function checkOptions<T extends object>(options: T, allowed: string[]): T {
  if (options?.constructor !== Object) throw invalid("pass the client in an object, such as { client: kv }");
  return checkFields("the adapter", options, allowed);
}
