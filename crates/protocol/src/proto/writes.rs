// This file is @generated from codegen/src/writes.template.
use pipeline_request::Call;
use pipeline_response::Outcome as PipelineOutcome;
use write_operation::Operation;
use write_outcome::Outcome as Response;

impl From<Operation> for Call {
    fn from(operation: Operation) -> Call {
        match operation {
            Operation::Put(request) => Call::Put(request),
            Operation::Delete(request) => Call::Delete(request),
            Operation::Touch(request) => Call::Touch(request),
            Operation::Add(request) => Call::Add(request),
        }
    }
}

impl TryFrom<Call> for Operation {
    /// A call that is not a single write.
    type Error = Call;

    fn try_from(call: Call) -> Result<Operation, Call> {
        match call {
            Call::Put(request) => Ok(Operation::Put(request)),
            Call::Delete(request) => Ok(Operation::Delete(request)),
            Call::Touch(request) => Ok(Operation::Touch(request)),
            Call::Add(request) => Ok(Operation::Add(request)),
            Call::Get(_) | Call::Txn(_) | Call::Scan(_) => Err(call),
        }
    }
}

impl From<Response> for PipelineOutcome {
    fn from(response: Response) -> PipelineOutcome {
        match response {
            Response::Put(response) => PipelineOutcome::Put(response),
            Response::Delete(response) => PipelineOutcome::Delete(response),
            Response::Touch(response) => PipelineOutcome::Touch(response),
            Response::Add(response) => PipelineOutcome::Add(response),
            Response::Error(error) => PipelineOutcome::Error(error),
        }
    }
}

impl PipelineOutcome {
    /// Returns `None` unless this is the response to a write.
    pub fn of_write(self) -> Option<Response> {
        match self {
            PipelineOutcome::Put(response) => Some(Response::Put(response)),
            PipelineOutcome::Delete(response) => Some(Response::Delete(response)),
            PipelineOutcome::Touch(response) => Some(Response::Touch(response)),
            PipelineOutcome::Add(response) => Some(Response::Add(response)),
            PipelineOutcome::Error(error) => Some(Response::Error(error)),
            PipelineOutcome::Get(_) | PipelineOutcome::Txn(_) | PipelineOutcome::Scan(_) | PipelineOutcome::Closed(_) => None,
        }
    }
}

impl From<Operation> for txn_operation::Operation {
    fn from(operation: Operation) -> Self {
        match operation {
            Operation::Put(request) => Self::Put(request),
            Operation::Delete(request) => Self::Delete(request),
            Operation::Touch(request) => Self::Touch(request),
            Operation::Add(request) => Self::Add(request),
        }
    }
}

impl txn_operation::Operation {
    pub(crate) fn of_write(self) -> Option<Operation> {
        match self {
            Self::Put(request) => Some(Operation::Put(request)),
            Self::Delete(request) => Some(Operation::Delete(request)),
            Self::Touch(request) => Some(Operation::Touch(request)),
            Self::Add(request) => Some(Operation::Add(request)),
            Self::Get(_) | Self::Scan(_) => None,
        }
    }
}

impl From<Response> for TxnResult {
    fn from(response: Response) -> TxnResult {
        let result = match response {
            Response::Put(response) => Some(txn_result::Result::Put(response)),
            Response::Delete(response) => Some(txn_result::Result::Delete(response)),
            Response::Touch(response) => Some(txn_result::Result::Touch(response)),
            Response::Add(response) => Some(txn_result::Result::Add(response)),
            Response::Error(_) => None,
        };
        TxnResult { result }
    }
}

impl txn_result::Result {
    pub(crate) fn of_write(self) -> Option<Response> {
        match self {
            Self::Put(response) => Some(Response::Put(response)),
            Self::Delete(response) => Some(Response::Delete(response)),
            Self::Touch(response) => Some(Response::Touch(response)),
            Self::Add(response) => Some(Response::Add(response)),
            Self::Get(_) | Self::Scan(_) => None,
        }
    }
}
