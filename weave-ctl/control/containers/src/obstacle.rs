//! Container settings that would let a container bypass any network rules that weave gives it
//! (control.md 6.11).

/// Reason why a container with the label `weave.egress` must not run. The text tells the user what
/// to change.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SandboxObstacle {
    #[error(
        "a container with the label weave.egress cannot be privileged: create it without --privileged"
    )]
    Privileged,
    /// Contains the names of the offending capabilities, without `CAP_`.
    #[error(
        "a container with the label weave.egress must not have {}: create it with --cap-drop={}, or in Compose with \
         'cap_drop: [{}]', and without a --cap-add that gives this back",
        .0.join(" or "),
        .0.join(" --cap-drop="),
        .0.join(", ")
    )]
    Capabilities(Vec<&'static str>),
    #[error(
        "a container with the label weave.egress cannot share the network of the host or of another container: create it \
         with --net=weave"
    )]
    SharedNetwork,
    /// A container that can see other processes could enter their network namespace, or trace them.
    #[error(
        "a container with the label weave.egress cannot share the processes of the host or of another container: create it \
         without --pid"
    )]
    SharedProcesses,
    /// Contains the name of the OCI runtime. gVisor and virtual machines have their own network
    /// stacks, which bypass the rules in the container's namespace.
    #[error(
        "weave cannot apply the label weave.egress under the runtime {0:?}: create the container with --runtime=runc"
    )]
    Runtime(String),
}
