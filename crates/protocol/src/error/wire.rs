//! Converts errors to gRPC statuses and back. The reason and the metadata are sent in a `google.rpc.ErrorInfo`, as
//! recommended by <https://google.aip.dev/193>.

use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

use super::{DOMAIN, Error, Happened, Reason};
use crate::proto::v1;

/// The metadata key that shows whether a failed write may have happened: `no` or `unknown`.
const HAPPENED: &str = "happened";

/// Converts an error to the status that a server returns.
pub fn to_status(error: &Error) -> Status {
    let row = error.reason.row();
    let mut metadata: std::collections::HashMap<String, String> =
        error.metadata.iter().map(|(key, value)| (key.clone(), value.clone())).collect();
    metadata.insert(HAPPENED.into(), row.happened.as_str().into());
    let details = ErrorDetails::with_error_info(row.name, DOMAIN, metadata);
    Status::with_error_details(row.grpc, error.message.clone(), details)
}

/// Converts a status that a client received to an error.
///
/// A status without RushKV's details comes from a proxy, the transport or a different server. In this case, `sent` says
/// whether a write may have reached the server. If so, its outcome is unknown, whatever the status code is.
pub fn from_status(status: &Status, sent: Happened) -> Error {
    if let Some(info) = status.get_details_error_info()
        && info.domain == DOMAIN
        && let Some(reason) = Reason::from_name(&info.reason)
    {
        let mut error = Error::new(reason, status.message());
        error.metadata = info.metadata.into_iter().filter(|(key, _)| key != HAPPENED).collect();
        return error;
    }
    let text = |what: &str| format!("{what}: {}", status.message());
    match status.code() {
        _ if sent == Happened::Unknown => {
            Error::new(Reason::OutcomeUnknown, text("the call failed after the write was sent"))
        }
        Code::InvalidArgument | Code::OutOfRange => Error::new(Reason::InvalidArgument, status.message()),
        Code::Unimplemented => {
            Error::new(Reason::Unimplemented, text("the server does not support this call"))
        }
        Code::ResourceExhausted => Error::new(Reason::Overloaded, status.message()),
        Code::Unauthenticated => Error::new(Reason::Unauthenticated, status.message()),
        Code::PermissionDenied => Error::new(Reason::PermissionDenied, status.message()),
        Code::DeadlineExceeded | Code::Cancelled => {
            Error::new(Reason::DeadlineExceeded, text("no response before the deadline"))
        }
        Code::Unavailable | Code::Unknown => {
            Error::new(Reason::Unavailable, text("the node can't be reached"))
        }
        _ => Error::new(Reason::Internal, format!("{}: {}", status.code(), status.message())),
    }
}

/// Converts the error from a single operation. If this version of the client does not know the reason, it uses a
/// general one that still shows whether the write may have happened.
pub fn from_operation(error: v1::OperationError) -> Error {
    let reason = Reason::from_name(&error.reason).unwrap_or(if error.happened == Happened::No.as_str() {
        Reason::InvalidArgument
    } else {
        Reason::OutcomeUnknown
    });
    let mut result = Error::new(reason, error.message);
    result.metadata = error.metadata.into_iter().collect();
    result
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::TABLE;

    #[test]
    fn every_reason_can_be_converted_and_back() {
        for row in &TABLE {
            let error = Error::new(row.reason, "message").with("current_version", 7);
            let status = to_status(&error);
            assert_eq!(status.code(), row.grpc);
            assert_eq!(from_status(&status, Happened::Unknown), error);
        }
    }

    #[test]
    fn unavailable_from_a_proxy_after_sending_is_an_unknown_outcome() {
        let status = Status::unavailable("the upstream is down");
        assert_eq!(from_status(&status, Happened::Unknown).reason, Reason::OutcomeUnknown);
        assert_eq!(from_status(&status, Happened::No).reason, Reason::Unavailable);
    }
}
