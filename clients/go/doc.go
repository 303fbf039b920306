// Package rushkv is the client library for RushKV, a distributed key-value store.
//
//	kv, err := rushkv.New(rushkv.Config{}) // $RUSHKV_URL, or localhost:8080
//	if err != nil {
//		return err
//	}
//	defer kv.Close()
//	_, err = kv.Put(ctx, "session/1", "alice", rushkv.WithTTL(30*time.Minute))
//
// The client finds the nodes, sends each call to the leader of its key, and leaves nodes that have failed.
//
// # Deadlines and retries
//
// A call retries until the deadline of its context, or for [Config.Timeout] if that has none. Each write takes effect at
// most once, however often it is sent. When it succeeds, a majority of its replicas have it on disk.
//
// # Errors
//
// Test errors with [errors.Is]. A write that has failed had no effect, unless its error is [ErrOutcomeUnknown]. If a
// context has ended the call, the error matches the context's error and its cause. That alone does not tell you
// whether the write has happened.
//
// # Keys
//
// Keys have 1 byte to 4 KiB, and values up to 1 MiB. Both can contain any bytes. The tag of a key is the text in its first
// pair of braces, as in shop/{user1}/name, or else the whole key. Keys with the same tag are in the same partition.
package rushkv
