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
    /// The only call that is not a write.
    type Error = GetRequest;

    fn try_from(call: Call) -> Result<Operation, GetRequest> {
        match call {
            Call::Put(request) => Ok(Operation::Put(request)),
            Call::Delete(request) => Ok(Operation::Delete(request)),
            Call::Touch(request) => Ok(Operation::Touch(request)),
            Call::Add(request) => Ok(Operation::Add(request)),
            Call::Get(request) => Err(request),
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
    #[doc(hidden)]
    pub fn of_write(self) -> Option<Response> {
        match self {
            PipelineOutcome::Put(response) => Some(Response::Put(response)),
            PipelineOutcome::Delete(response) => Some(Response::Delete(response)),
            PipelineOutcome::Touch(response) => Some(Response::Touch(response)),
            PipelineOutcome::Add(response) => Some(Response::Add(response)),
            PipelineOutcome::Error(error) => Some(Response::Error(error)),
            PipelineOutcome::Get(_) | PipelineOutcome::Closed(_) => None,
        }
    }
}
