package rushkv_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"maps"
	"slices"
	"strconv"
	"time"

	rushkv "github.com/rushkv/rushkv/clients/go"
)

// connect returns a client for $RUSHKV_URL.
func connect() (context.Context, *rushkv.Client) {
	kv, err := rushkv.New(rushkv.Config{Timeout: time.Minute})
	if err != nil {
		log.Fatal(err)
	}
	return context.Background(), kv
}

// must ends an example after an error.
func must[T any](result T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return result
}

func Example() {
	kv, err := rushkv.New(rushkv.Config{Timeout: time.Minute}) // $RUSHKV_URL, or localhost:8080
	if err != nil {
		log.Fatal(err)
	}
	defer kv.Close()

	ctx := context.Background()
	if _, err := kv.Put(ctx, "greeting", "hello"); err != nil {
		log.Fatal(err)
	}
	record, err := kv.Get(ctx, "greeting")
	if err != nil {
		log.Fatal(err)
	}
	fmt.Printf("%s\n", record.Value)
	// Output: hello
}

func ExampleClient_Get() {
	ctx, kv := connect()
	defer kv.Close()

	must(kv.Put(ctx, "session/1", "alice", rushkv.WithTTL(time.Minute)))

	// Read the session, and renew it.
	session := must(kv.Get(ctx, "session/1", rushkv.WithTTL(time.Hour)))
	fmt.Println(string(session.Value), session.TTL > time.Minute)

	_, err := kv.Get(ctx, "session/2", rushkv.WithStale())
	fmt.Println(errors.Is(err, rushkv.ErrNotFound))
	// Output:
	// alice true
	// true
}

func ExampleClient_Put_compareAndSet() {
	ctx, kv := connect()
	defer kv.Close()

	first := must(kv.Put(ctx, "color", "blue"))
	must(kv.Put(ctx, "color", "green", rushkv.IfETag(first.ETag)))

	_, err := kv.Put(ctx, "color", "red", rushkv.IfETag(first.ETag))
	fmt.Println(errors.Is(err, rushkv.ErrConditionFailed))
	// Output:
	// true
}

func ExampleClient_Delete() {
	ctx, kv := connect()
	defer kv.Close()

	must(kv.Put(ctx, "draft", "text"))
	fmt.Println(must(kv.Delete(ctx, "draft")), must(kv.Delete(ctx, "draft")))
	// Output:
	// true false
}

func ExampleClient_Touch() {
	ctx, kv := connect()
	defer kv.Close()

	must(kv.Put(ctx, "cart", "empty"))
	must(kv.Touch(ctx, "cart", time.Hour))
	fmt.Println("expires:", must(kv.Get(ctx, "cart")).TTL > 0)
	must(kv.Persist(ctx, "cart"))
	fmt.Println("expires:", must(kv.Get(ctx, "cart")).TTL > 0)
	// Output:
	// expires: true
	// expires: false
}

func ExampleClient_Add() {
	ctx, kv := connect()
	defer kv.Close()

	// The counter expires an hour after its first addition.
	must(kv.Add(ctx, "requests", 1, rushkv.WithTTL(time.Hour)))
	fmt.Println(must(kv.Add(ctx, "requests", 1, rushkv.WithTTL(time.Hour))))
	// Output:
	// 2
}

func ExampleClient_Batch() {
	ctx, kv := connect()
	defer kv.Close()

	must(kv.Put(ctx, "seat/1", "alice"))
	results, err := kv.Batch(ctx,
		rushkv.OpPut("seat/1", "bob", rushkv.IfAbsent()),
		rushkv.OpPut("seat/2", "bob", rushkv.IfAbsent()),
	)
	if !errors.Is(err, rushkv.ErrBatchFailed) {
		log.Fatal(err)
	}
	for _, result := range results {
		fmt.Println("written:", result.Err == nil)
	}
	// Output:
	// written: false
	// written: true
}

func ExampleClient_GetMany() {
	ctx, kv := connect()
	defer kv.Close()

	must(kv.Put(ctx, "city/1", "Oslo"))
	records := must(kv.GetMany(ctx, "city/1", "city/2"))
	fmt.Println(string(records[0].Value), records[1] == nil)
	// Output:
	// Oslo true
}

func ExampleClient_Scan() {
	ctx, kv := connect()
	defer kv.Close()

	must(kv.Batch(ctx, rushkv.OpPut("log/1", "a"), rushkv.OpPut("log/2", "b"), rushkv.OpPut("log/3", "c")))
	for record, err := range kv.Scan(ctx, rushkv.Prefix("log/"), rushkv.WithReverse(), rushkv.WithLimit(2)) {
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println(record.Key, string(record.Value))
	}
	// Output:
	// log/3 c
	// log/2 b
}

func ExampleClient_Count() {
	ctx, kv := connect()
	defer kv.Close()

	must(kv.Batch(ctx, rushkv.OpPut("tag/1", "red"), rushkv.OpPut("tag/2", "green")))
	count := must(kv.Count(ctx, rushkv.Prefix("tag/")))
	fmt.Println(count.Keys, "keys,", count.Bytes, "bytes")
	// Output:
	// 2 keys, 18 bytes
}

func ExampleClient_CountByPrefix() {
	ctx, kv := connect()
	defer kv.Close()

	must(kv.Batch(ctx, rushkv.OpPut("files/a/1", ""), rushkv.OpPut("files/a/b/2", ""), rushkv.OpPut("files/index", "")))
	counts := must(kv.CountByPrefix(ctx, "files/", "/", 1))
	for _, prefix := range slices.Sorted(maps.Keys(counts)) {
		fmt.Println(prefix, counts[prefix].Keys)
	}
	// Output:
	// files/ 1
	// files/a/ 2
}

func ExampleClient_DeleteRange() {
	ctx, kv := connect()
	defer kv.Close()

	must(kv.Batch(ctx, rushkv.OpPut("cache/1", ""), rushkv.OpPut("cache/2", "")))
	fmt.Println(must(kv.DeleteRange(ctx, rushkv.Prefix("cache/"))))
	// Output:
	// 2
}

func ExampleClient_ResumeDeletion() {
	ctx, kv := connect()
	defer kv.Close()

	drafts := rushkv.Prefix("drafts/")
	must(kv.Put(ctx, "drafts/old", ""))
	token := must(kv.BeginDeletion(ctx, drafts)).Token()
	must(kv.Put(ctx, "drafts/new", ""))

	// This also works in another process, and keeps the key that was written after the beginning.
	fmt.Println("deleted:", must(kv.ResumeDeletion(drafts, token).Finish(ctx)))
	fmt.Println("kept:", must(kv.Count(ctx, drafts)).Keys)
	// Output:
	// deleted: 1
	// kept: 1
}

func ExampleClient_Txn() {
	ctx, kv := connect()
	defer kv.Close()

	signUp := kv.Txn(ctx).
		If(rushkv.Absent("emails/a@example.com")).
		Then(rushkv.OpPut("emails/a@example.com", "17"), rushkv.OpPut("users/17", "alice")).
		Else(rushkv.OpGet("emails/a@example.com"))
	fmt.Println(must(signUp.Commit()).Succeeded)

	again := must(signUp.Commit())
	fmt.Println(again.Succeeded, string(again.Results[0].Records[0].Value))
	// Output:
	// true
	// false 17
}

func ExampleClient_Transact() {
	ctx, kv := connect()
	defer kv.Close()

	must(kv.Put(ctx, "accounts/alice", "100"))
	err := kv.Transact(ctx, func(tx *rushkv.Tx) error {
		record, err := tx.Get("accounts/alice")
		if err != nil {
			return err
		}
		if balance, _ := strconv.Atoi(string(record.Value)); balance < 30 {
			return errors.New("not enough money")
		}
		tx.Add("accounts/alice", -30)
		tx.Add("accounts/bob", 30)
		return nil
	})
	fmt.Println(err, string(must(kv.Get(ctx, "accounts/alice")).Value))
	// Output:
	// <nil> 70
}

func ExampleTx_Scan() {
	ctx, kv := connect()
	defer kv.Close()

	must(kv.Batch(ctx, rushkv.OpPut("home/{jobs}/1", "wash"), rushkv.OpPut("home/{jobs}/2", "dry")))

	// Take the first job of a queue. No other worker gets the same one.
	var jobs []rushkv.Record
	err := kv.Transact(ctx, func(tx *rushkv.Tx) (err error) {
		jobs, err = tx.Scan(rushkv.Prefix("home/{jobs}/"), 1)
		for _, job := range jobs {
			tx.Delete(job.Key)
		}
		return err
	})
	fmt.Println(err, string(jobs[0].Value))
	// Output:
	// <nil> wash
}

func ExampleClient_Watch() {
	ctx, kv := connect()
	defer kv.Close()

	must(kv.Put(ctx, "app/mode", "day"))
	watcher := must(kv.Watch(ctx, rushkv.Prefix("app/")))
	defer watcher.Close()

	for event, err := range watcher.Events() {
		if err != nil {
			log.Fatal(err)
		}
		fmt.Printf("%v %s %q\n", event.Kind, event.Key, event.Value)
		if event.Kind == rushkv.EventDelete {
			break
		}
		must(kv.Delete(ctx, "app/mode"))
	}
	// Output:
	// put app/mode "day"
	// delete app/mode ""
}

func ExampleWatcher_Position() {
	ctx, kv := connect()
	defer kv.Close()

	first := must(kv.Watch(ctx, rushkv.Prefix("orders/"), rushkv.WithChangesOnly()))
	position := first.Position()
	first.Close()
	must(kv.Put(ctx, "orders/1", "placed while nobody watched"))

	second := must(kv.Watch(ctx, rushkv.Prefix("orders/"), rushkv.WithChangesOnly(), rushkv.WithPosition(position)))
	defer second.Close()
	fmt.Println(must(second.Next(ctx)).Key)
	// Output:
	// orders/1
}

func ExampleClient_LiveMap() {
	ctx, kv := connect()
	defer kv.Close()

	config := must(kv.LiveMap(ctx, rushkv.Prefix("config/")))
	defer config.Close()
	must(kv.Put(ctx, "config/limit", "10"))

	for {
		changed := config.Changed()
		if record, ok := config.Get("config/limit"); ok {
			fmt.Println(string(record.Value))
			break
		}
		<-changed
	}
	// Output:
	// 10
}

func ExampleClient_Lock() {
	ctx, kv := connect()
	defer kv.Close()

	waiting, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	lock := must(kv.Lock(waiting, "report"))
	defer lock.Unlock(ctx)

	// This only writes while nobody else can have the lock.
	write := kv.Txn(lock.Context()).If(lock.Condition()).Then(rushkv.OpPut("reports/latest", "all is well"))
	fmt.Println(must(write.Commit()).Succeeded)

	_, err := kv.TryLock(ctx, "report")
	fmt.Println(errors.Is(err, rushkv.ErrLockTaken))
	// Output:
	// true
	// true
}

func ExampleClient_Lock_election() {
	ctx, kv := connect()
	defer kv.Close()

	leadership := must(kv.Lock(ctx, "leader", rushkv.WithValue("10.0.0.1:7000")))
	defer leadership.Unlock(ctx)

	// The others read or watch the key. The leader works until leadership.Context() ends.
	fmt.Println(string(must(kv.Get(ctx, "leader")).Value), leadership.Context().Err())
	// Output:
	// 10.0.0.1:7000 <nil>
}

func ExampleClient_Register() {
	ctx, kv := connect()
	defer kv.Close()

	registration := must(kv.Register(ctx, "services/web/host1", "10.0.0.1:80"))
	fmt.Println(registration.Registered())
	if err := registration.Close(ctx); err != nil {
		log.Fatal(err)
	}
	_, err := kv.Get(ctx, "services/web/host1")
	fmt.Println(errors.Is(err, rushkv.ErrNotFound))
	// Output:
	// true
	// true
}

func ExampleError() {
	ctx, kv := connect()
	defer kv.Close()

	_, err := kv.Put(ctx, "missing", "", rushkv.IfExists())
	if errors.Is(err, rushkv.ErrOutcomeUnknown) {
		fmt.Println("read the key to find out whether it was written")
	} else if details, ok := errors.AsType[*rushkv.Error](err); ok {
		fmt.Println("nothing was written:", details.Reason)
	}
	// Output:
	// nothing was written: PRECONDITION_FAILED
}
