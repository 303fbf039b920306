//! Tests the limits and rights of requests, starting from their gRPC messages.

use std::collections::BTreeSet;

use v1::precondition::Condition;

use super::page_token::Range;
use super::scan::{range, skipped_partitions};
use super::*;
use crate::api::wire::{self, consistency};
use crate::kv::Precondition;
use crate::limits::{KEY_BYTES_MAX, PARTITIONS_MAX, VALUE_BYTES_MAX};
use crate::proto::v1;
use crate::proto::v1::write_operation::Operation;
use crate::request::Consistency;
use crate::types::PartitionId;

fn write(operation: Operation, caller: &Caller) -> Result<Write> {
    Ok(Write::from_wire(operation)?.check(caller)?.0)
}

fn batch(request: v1::BatchWriteRequest, caller: &Caller) -> Result<WriteBatch> {
    wire::batch(request)?.check(caller)
}

fn put(request: v1::PutRequest, caller: &Caller) -> Result<Write> {
    write(Operation::Put(request), caller)
}

fn delete(request: v1::DeleteRequest, caller: &Caller) -> Result<Write> {
    write(Operation::Delete(request), caller)
}

fn touch(request: v1::TouchRequest, caller: &Caller) -> Result<Write> {
    write(Operation::Touch(request), caller)
}

fn put_of(key: usize, value: usize) -> v1::PutRequest {
    let (key, value) = (vec![b'k'; key].into(), vec![b'v'; value].into());
    v1::PutRequest { key, value, ..Default::default() }
}

fn reason<T: std::fmt::Debug>(result: Result<T>) -> Option<Reason> {
    result.err().map(|error| error.reason)
}

#[test]
fn sizes_at_and_over_each_limit() {
    let cases = [
        (put_of(0, 1), Some(Reason::InvalidArgument)),
        (put_of(1, 0), None),
        (put_of(KEY_BYTES_MAX, VALUE_BYTES_MAX), None),
        (put_of(KEY_BYTES_MAX + 1, 1), Some(Reason::TooLarge)),
        (put_of(1, VALUE_BYTES_MAX + 1), Some(Reason::TooLarge)),
    ];
    for (request, expected) in cases {
        let (key, value) = (request.key.len(), request.value.len());
        assert_eq!(reason(put(request, &Caller::Anyone)), expected, "key of {key}, value of {value}");
    }
    let error = put(put_of(KEY_BYTES_MAX + 1, 1), &Caller::Anyone).unwrap_err();
    assert_eq!(error.message, "the key is 4097 bytes; the limit is 4096");
    assert_eq!(error.metadata["limit"], "4096");
}

#[test]
fn preconditions() {
    let on_put = |condition| {
        let precondition = Some(v1::Precondition { condition });
        put(v1::PutRequest { precondition, ..put_of(1, 1) }, &Caller::Anyone)
    };
    let on_delete = |condition| {
        let precondition = Some(v1::Precondition { condition });
        let key = Bytes::from_static(b"k");
        delete(v1::DeleteRequest { key, precondition, ..Default::default() }, &Caller::Anyone)
    };
    for bad in [None, Some(Condition::Version(0)), Some(Condition::Absent(false))] {
        assert_eq!(reason(on_put(bad.clone())), Some(Reason::InvalidArgument), "{bad:?}");
        assert_eq!(reason(on_delete(bad.clone())), Some(Reason::InvalidArgument), "{bad:?}");
    }
    let of = |write: Write| write.precondition;
    assert_eq!(on_put(Some(Condition::Version(7))).map(of), Ok(Precondition::Version(7)));
    assert_eq!(on_put(Some(Condition::Absent(true))).map(of), Ok(Precondition::Absent));
    assert_eq!(on_delete(Some(Condition::Version(7))).map(of), Ok(Precondition::Version(7)));
    assert_eq!(reason(on_delete(Some(Condition::Absent(true)))), Some(Reason::InvalidArgument));
    let created = on_delete(Some(Condition::CreateRevision(7)));
    assert_eq!(created.map(of), Ok(Precondition::CreateRevision(7)));
    assert_eq!(reason(on_put(Some(Condition::CreateRevision(0)))), Some(Reason::InvalidArgument));
}

#[test]
fn a_touch_needs_a_time() {
    let of = |ttl_ms| {
        let request = v1::TouchRequest { key: "k".into(), ttl_ms, ..Default::default() };
        touch(request, &Caller::Anyone)
    };
    assert_eq!(reason(of(0)), Some(Reason::InvalidArgument));
    assert_eq!(of(7), Ok(Write::new("k", crate::kv::Action::Touch { ttl_ms: 7 })));
}

#[test]
fn a_batch_is_refused_as_a_whole_and_the_error_names_the_operation() {
    let op = |operation| v1::WriteOperation { operation };
    let of = |operations| {
        let request = v1::BatchWriteRequest { operations, ..Default::default() };
        batch(request, &Caller::Anyone).map(|batch| batch.ops)
    };
    let good = || op(Some(Operation::Put(put_of(1, 1))));

    assert_eq!(of(vec![]).unwrap(), vec![]);
    assert_eq!(of(vec![good(); BATCH_OPERATIONS_MAX]).unwrap().len(), BATCH_OPERATIONS_MAX);
    assert_eq!(reason(of(vec![good(); BATCH_OPERATIONS_MAX + 1])), Some(Reason::TooLarge));
    let big = op(Some(Operation::Put(put_of(1, VALUE_BYTES_MAX))));
    assert_eq!(of(vec![big.clone(); 2]).unwrap().len(), 2);
    let error = of(vec![big; 3]).unwrap_err();
    assert_eq!(error.reason, Reason::TooLarge);
    assert!(error.message.ends_with("bytes; the limit is 3145728"), "{error}");

    let touch = v1::TouchRequest { key: "k".into(), ttl_ms: 1, ..Default::default() };
    let error = of(vec![op(Some(Operation::Touch(touch))); 17]).unwrap_err();
    assert_eq!(error.message, "the batch has 17 touches; the limit is 16");

    let error = of(vec![good(), op(None)]).unwrap_err();
    assert_eq!(error.message, "operation 1 of the batch: expected a put, a delete, a touch or an add");
    assert_eq!(error.metadata["index"], "1");
    let error = of(vec![good(), good(), op(Some(Operation::Put(put_of(0, 1))))]).unwrap_err();
    assert!(error.message.starts_with("operation 2 of the batch: the key is empty"), "{error}");
    let error = check_keys(&[Bytes::from_static(b"k"), Bytes::new()], &Caller::Anyone).unwrap_err();
    assert!(error.message.starts_with("key 1 of the batch: "), "{error}");
    let many = vec![Bytes::from_static(b"k"); BATCH_OPERATIONS_MAX + 1];
    assert_eq!(reason(check_keys(&many, &Caller::Anyone)), Some(Reason::TooLarge));
}

#[test]
fn request_ids() {
    let of = |id: &'static [u8]| Attempt::from_wire(id, 7);
    assert_eq!(Attempt::from_wire(b"", 0), Ok(None));
    assert_eq!(reason(of(b"")), Some(Reason::InvalidArgument), "the revision would be ignored");
    let id = *b"0123456789abcdef";
    assert_eq!(of(b"0123456789abcdef"), Ok(Some(Attempt { id, known_revision: 7 })));
    assert_eq!(reason(of(b"short")), Some(Reason::InvalidArgument));

    let request_id = Bytes::copy_from_slice(&id);
    let operation = |put| v1::WriteOperation { operation: Some(v1::write_operation::Operation::Put(put)) };
    let of = |known_revisions: &[u64]| {
        let operations = vec![operation(put_of(1, 1)); 2];
        let (request_id, known_revisions) = (request_id.clone(), known_revisions.to_vec());
        batch(v1::BatchWriteRequest { operations, request_id, known_revisions }, &Caller::Anyone)
    };
    let attempts = [3, 4].map(|known_revision| Attempt { id, known_revision });
    assert_eq!(of(&[3, 4]).unwrap().attempts, attempts);
    assert_eq!(reason(of(&[3])), Some(Reason::InvalidArgument));
    let operations = vec![operation(v1::PutRequest { request_id: request_id.clone(), ..put_of(1, 1) })];
    let own = v1::BatchWriteRequest { operations, ..Default::default() };
    assert_eq!(reason(batch(own, &Caller::Anyone)), Some(Reason::InvalidArgument));
}

#[test]
fn request_ids_belong_to_their_user() {
    let id = Bytes::from_static(b"0123456789abcdef");
    let of = |caller: &Caller| bind(Attempt::from_wire(&id, 7).unwrap().unwrap(), caller).id;
    let app = of(&Caller::user(&["write a*"]));
    assert_eq!(app, of(&Caller::user(&["write b*"])), "only the name matters");
    assert_eq!(app, bind_request_id(b"0123456789abcdef", "app"));
    assert_ne!(app, bind_request_id(b"0123456789abcdef", "other"));
    assert_eq!(of(&Caller::Node), id[..], "a forwarded id is bound already");
}

#[test]
fn ranges() {
    let request = |prefix: &'static [u8], start: &'static [u8], end: &'static [u8]| v1::ScanRequest {
        prefix: Bytes::from_static(prefix),
        start: Bytes::from_static(start),
        end: Bytes::from_static(end),
        ..Default::default()
    };
    let range = |request: &v1::ScanRequest| range(request, &Caller::Anyone);
    let bounds = |range: Range| (range.start, range.end);
    let bytes = |bytes: &'static [u8]| Some(Bytes::from_static(bytes));
    assert_eq!(range(&request(b"", b"", b"")).map(bounds), Ok((None, None)));
    assert_eq!(range(&request(b"", b"a", b"b")).map(bounds), Ok((bytes(b"a"), bytes(b"b"))));
    assert_eq!(range(&request(b"a", b"", b"")).map(bounds), Ok((bytes(b"a"), bytes(b"b"))));
    assert_eq!(range(&request(b"\xFF", b"", b"")).map(bounds), Ok((bytes(b"\xFF"), None)));
    assert_eq!(reason(range(&request(b"a", b"a", b""))), Some(Reason::InvalidArgument));
    assert_eq!(reason(range(&request(b"a", b"", b"b"))), Some(Reason::InvalidArgument));
    let long = v1::ScanRequest { start: vec![0; KEY_BYTES_MAX + 1].into(), ..Default::default() };
    assert_eq!(reason(range(&long)), Some(Reason::TooLarge));
}

#[test]
fn a_user_needs_a_right_for_every_key() {
    let app = &Caller::user(&["read,write app/*", "read other/*"]);
    let write = |key: &'static str| v1::PutRequest { key: key.into(), ..put_of(1, 1) };
    let remove = |key: &'static str| v1::DeleteRequest { key: key.into(), ..Default::default() };
    let extend = |key: &'static str| v1::TouchRequest { key: key.into(), ttl_ms: 1, ..Default::default() };
    let denied = Some(Reason::PermissionDenied);
    for (key, expected) in [("app/1", None), ("other/1", denied), ("app", denied)] {
        assert_eq!(reason(put(write(key), app)), expected, "{key}");
        assert_eq!(reason(delete(remove(key), app)), expected, "{key}");
        assert_eq!(reason(touch(extend(key), app)), expected, "{key}");
        for last in [Operation::Delete(remove(key)), Operation::Touch(extend(key))] {
            let operations = [Operation::Put(write("app/0")), last];
            let operations = operations.map(|operation| v1::WriteOperation { operation: Some(operation) });
            let request = v1::BatchWriteRequest { operations: operations.into(), ..Default::default() };
            assert_eq!(reason(batch(request, app)), expected, "{key}");
        }
    }
    assert_eq!(reason(check_keys(&["app/1".into(), "other/1".into()], app)), None);
    let error = check_keys(&["app/1".into(), "third/1".into()], app).unwrap_err();
    let command = "rushkvctl user allow app --add 'read third/1*'";
    let problem = "key 1 of the batch: the user app may not read the key 'third/1';";
    assert!(error.message.starts_with(problem), "{error}");
    assert!(error.message.ends_with(command), "{error}");
}

#[test]
fn an_addition_needs_the_rights_to_read_and_to_write() {
    let user = &Caller::user(&["read,write both/*", "write in/*", "read out/*"]);
    for (key, expected) in [
        ("both/1", None),
        ("in/1", Some(Reason::PermissionDenied)),
        ("out/1", Some(Reason::PermissionDenied)),
    ] {
        let request = v1::AddRequest { key: key.into(), delta: 1, ..Default::default() };
        assert_eq!(reason(write(Operation::Add(request), user)), expected, "{key}");
    }
}

#[test]
fn a_user_needs_a_right_for_the_whole_range_of_a_scan() {
    let app = &Caller::user(&["read,write app/*", "write other/*"]);
    let scan = |prefix: &'static str, start: &'static str, end: &'static str| {
        let (prefix, start, end) = (prefix.into(), start.into(), end.into());
        range(&v1::ScanRequest { prefix, start, end, limit: 1, ..Default::default() }, app)
    };
    for allowed in [("app/", "", ""), ("app/1", "", ""), ("", "app/", "app0"), ("", "app/5", "app/7")] {
        assert_eq!(reason(scan(allowed.0, allowed.1, allowed.2)), None, "{allowed:?}");
    }
    for (denied, missing) in [
        (("", "", ""), "'read *'"),
        (("app", "", ""), "'read app*'"),
        (("", "app/", ""), "'read *'"),
        (("", "app/", "app0\0"), "'read app*'"),
        (("", "app/5", "app1"), "'read app*'"),
        (("other/", "", ""), "'read other/*'"),
    ] {
        let error = scan(denied.0, denied.1, denied.2).unwrap_err();
        assert_eq!(error.reason, Reason::PermissionDenied, "{denied:?}");
        assert!(error.message.ends_with(missing), "{denied:?}: {error}");
    }
}

#[test]
fn the_number_of_skipped_partitions_is_limited() {
    let skip = |ids| v1::ScanRequest { skip_partitions: ids, ..Default::default() };
    let expected = BTreeSet::from([PartitionId(2), PartitionId(7)]);
    assert_eq!(skipped_partitions(&skip(vec![7, 2, 7])), Ok(expected));
    let many = skip(vec![0; PARTITIONS_MAX as usize + 1]);
    assert_eq!(reason(skipped_partitions(&many)), Some(Reason::TooLarge));
}

#[test]
fn an_unknown_consistency_is_refused() {
    assert_eq!(consistency(0), Ok(Consistency::Linearizable));
    assert_eq!(consistency(1), Ok(Consistency::Stale));
    assert_eq!(reason(consistency(9)), Some(Reason::InvalidArgument));
}

#[test]
fn a_transaction_needs_rights_for_its_conditions_and_both_branches() {
    use rushkv_protocol::{Condition, Keys, Op, Txn};
    let user = &Caller::user(&["write {t}in/*", "read {t}out/*"]);
    let check = |txn: Txn| reason((txn, None).check(user));
    let denied = Some(Reason::PermissionDenied);
    for (key, read, write) in [("{t}in/1", denied, None), ("{t}out/1", None, denied), ("{t}", denied, denied)]
    {
        let keys = Keys::prefix(key);
        assert_eq!(reason((keys.clone(), rushkv_protocol::WatchOptions::default()).check(user)), read);
        for condition in [
            Condition::Value(key.into(), "guess".into()),
            Condition::Unchanged { keys: keys.clone(), count: 0, revision: 0 },
        ] {
            assert_eq!(check(Txn::default().when(condition)), read, "{key}");
        }
        for (op, expected) in [
            (Op::Get(key.into()), read),
            (Op::Scan { keys, limit: 1, keys_only: true, reverse: false }, read),
            (Write::delete(key).into(), write),
            (Write::add(key, 0).into(), denied),
        ] {
            assert_eq!(check(Txn::default().then(op.clone())), expected, "{op:?}");
            assert_eq!(check(Txn::default().otherwise(op)), expected, "{key}");
        }
    }
}
