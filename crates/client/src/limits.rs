//! The limits of requests. The client checks them before it sends a request.

pub use rushkv_protocol::limits::{
    BATCH_OPERATIONS_MAX, BATCH_TOUCHES_MAX, KEY_BYTES_MAX, MESSAGE_BYTES_MAX, TXN_ITEMS_MAX, TXN_RANGES_MAX,
    TXN_READ_BYTES_MAX, TXN_READS_MAX, VALUE_BYTES_MAX,
};
