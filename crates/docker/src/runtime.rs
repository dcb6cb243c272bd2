//! Detects container runtimes that have a network stack of their own.

use std::fs;

/// Whether a container runs under gVisor, which reads the sandbox's interfaces once, at startup.
///
/// `runtime` is the name of its OCI runtime, and `pid` the host PID of its first process.
pub fn is_gvisor(runtime: &str, pid: u32) -> bool {
    // The runtime can be registered under any name, but Docker reports gVisor's sandbox process as
    // the container's first process.
    runtime.contains("runsc") || arguments(pid).starts_with(b"runsc-sandbox\0")
}

/// Whether a container's sockets belong to another network stack than that of its sandbox.
pub fn has_own_network_stack(runtime: &str, pid: u32) -> bool {
    // This spares most containers a look at their process.
    if runtime == "runc" {
        return false;
    }
    if is_gvisor(runtime, pid) {
        let arguments = arguments(pid);
        return !arguments.split(|b| *b == 0).any(|a| a == b"--network=host");
    }
    runtime.contains("kata")
}

/// Returns the null-terminated arguments of a process, or nothing if it has exited.
fn arguments(pid: u32) -> Vec<u8> {
    fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::CommandExt;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn gvisor_is_recognised_by_its_runtime_name_or_its_process() {
        let own = std::process::id();
        assert!(!is_gvisor("runc", own));
        assert!(is_gvisor("io.containerd.runsc.v1", own));

        let mut sandbox = Command::new("sh")
            .arg0("runsc-sandbox")
            .args(["-c", "echo; read line"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        // The command line is in place once the process has produced output.
        std::io::Read::read_exact(sandbox.stdout.as_mut().unwrap(), &mut [0]).unwrap();
        assert!(is_gvisor("secure", sandbox.id()));
        sandbox.wait().unwrap();
    }
}
