//! Launch options of a virtual host.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;

use serde::{Deserialize, Serialize};

/// Arguments and environment variables for `weave-ctl launch`, added to the arguments in the test.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Options {
    args: Vec<String>,
    env: Vec<(String, String)>,
    without_bpf: bool,
}

impl Options {
    /// Returns empty options.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets `WEAVE_PASSWORD`.
    pub fn password(self, password: &str) -> Self {
        self.env("WEAVE_PASSWORD", password)
    }

    /// Adds `--trusted-subnets`; the subnets are separated by commas.
    pub fn trusted_subnets(self, subnets: &str) -> Self {
        self.arg(&format!("--trusted-subnets={subnets}"))
    }

    /// Launches as on a Kubernetes node without an API server, and so without policies.
    /// [`Host::prepare_node`] has to follow.
    ///
    /// [`Host::prepare_node`]: super::Host::prepare_node
    pub fn kubernetes(self) -> Self {
        let variables = [
            ("HOSTNAME", "node"),
            ("EXPECT_NPC", "0"),
            ("KUBECONFIG", "/dev/null"),
        ];
        variables
            .into_iter()
            .fold(self.arg("--kubernetes"), |options, (name, value)| {
                options.env(name, value)
            })
    }

    /// Adds `--no-fastdp`.
    pub fn no_fastdp(self) -> Self {
        self.arg("--no-fastdp")
    }

    /// Adds one argument.
    pub fn arg(mut self, arg: &str) -> Self {
        self.args.push(arg.to_owned());
        self
    }

    /// Sets one environment variable.
    pub fn env(mut self, name: &str, value: &str) -> Self {
        self.env.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Makes the system call `bpf` fail with EPERM in the daemon, as Docker's default seccomp
    /// profile does. All other privileges of root remain.
    pub fn without_bpf(self) -> Self {
        Self {
            without_bpf: true,
            ..self
        }
    }

    pub(super) fn apply(&self, command: &mut Command) {
        command.args(&self.args);
        command.envs(self.env.iter().map(|(name, value)| (name, value)));
        if self.without_bpf {
            // SAFETY: between fork and exec only the prctl system call is made.
            unsafe { command.pre_exec(refuse_bpf) };
        }
    }
}

/// Builds one instruction of a classic BPF program.
fn instruction(code: u32, jt: u8, jf: u8, k: u32) -> libc::sock_filter {
    libc::sock_filter {
        code: code as u16,
        jt,
        jf,
        k,
    }
}

/// Makes the system call `bpf` fail with EPERM in this process and its children.
fn refuse_bpf() -> io::Result<()> {
    // The system call number is the first word of `seccomp_data`.
    let mut filter = [
        instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0, 0),
        instruction(
            libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K,
            0,
            1,
            libc::SYS_bpf as u32,
        ),
        instruction(
            libc::BPF_RET | libc::BPF_K,
            0,
            0,
            libc::SECCOMP_RET_ERRNO | libc::EPERM as u32,
        ),
        instruction(libc::BPF_RET | libc::BPF_K, 0, 0, libc::SECCOMP_RET_ALLOW),
    ];
    let program = libc::sock_fprog {
        len: filter.len() as u16,
        filter: filter.as_mut_ptr(),
    };

    // SAFETY: `program` and the filter it points to live until the call returns; the kernel copies
    // them.
    let result = unsafe {
        libc::prctl(
            libc::PR_SET_SECCOMP,
            libc::SECCOMP_MODE_FILTER as libc::c_ulong,
            &raw const program,
        )
    };
    if result == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}
