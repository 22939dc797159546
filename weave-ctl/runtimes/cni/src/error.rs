//! Errors in the form of the CNI specification.

use serde_json::json;
use weave_netlink::NetError;
use weave_node::RequestError;

use super::version::CniVersion;

/// Error numbers of the CNI specification.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CniErrorCode {
    /// The configured version is not supported.
    IncompatibleVersion = 1,
    /// An option of the configuration is not supported.
    Unsupported = 2,
    /// An environment variable is missing or invalid.
    Environment = 4,
    /// The configuration is not valid JSON.
    Decode = 6,
    /// The configuration has an invalid value.
    Config = 7,
    /// The runtime should repeat the call later.
    TryAgain = 11,
    /// The plugin cannot attach containers at present.
    NotAvailable = 50,
    /// Any other error.
    Other = 100,
}

/// Error of a plugin call.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{msg}")]
pub struct CniError {
    pub code: CniErrorCode,
    pub msg: String,
    /// Additional explanation; may be empty.
    pub details: String,
}

impl CniErrorCode {
    /// Returns an error with this code, and without details.
    pub fn error(self, msg: impl ToString) -> CniError {
        CniError {
            code: self,
            msg: msg.to_string(),
            details: String::new(),
        }
    }
}

impl CniError {
    /// Formats the error for a runtime.
    #[must_use]
    pub fn to_json(&self, version: CniVersion) -> String {
        let mut object = json!({
            "cniVersion": version.text(),
            "code": self.code as u32,
            "msg": self.msg,
        });
        if !self.details.is_empty() {
            object["details"] = self.details.as_str().into();
        }

        super::result::to_pretty_json(&object)
    }
}

impl From<weave_endpoints::Error> for CniError {
    fn from(error: weave_endpoints::Error) -> Self {
        use weave_endpoints::Error::{Address, NoAddress};

        let is_temporary = error.is_temporary();
        let code = if is_temporary {
            CniErrorCode::TryAgain
        } else {
            CniErrorCode::Other
        };

        code.error(match error {
            NoAddress { reason, .. } => format!("no address is available yet: {reason}"),
            Address { source, .. } => format!("unable to allocate IP address: {source}"),
            other => other.to_string(),
        })
    }
}

impl From<RequestError> for CniError {
    fn from(error: RequestError) -> Self {
        weave_endpoints::Error::from(error).into()
    }
}

impl From<NetError> for CniError {
    fn from(error: NetError) -> Self {
        CniErrorCode::Other.error(error)
    }
}
