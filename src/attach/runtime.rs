//! Detects container runtimes that ignore interfaces added after the container has started.

use std::fs;

use crate::docker::engine::ContainerDetail;

/// Whether the container runs under gVisor, which reads the sandbox's interfaces once, at startup.
pub(super) fn is_gvisor(container: &ContainerDetail) -> bool {
    // The runtime can be registered under any name, but Docker reports gVisor's sandbox process as
    // the container's first process.
    let command = fs::read(format!("/proc/{}/cmdline", container.state.pid));
    container.host_config.runtime.contains("runsc")
        || command.is_ok_and(|command| command.starts_with(b"runsc-sandbox\0"))
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::CommandExt;
    use std::process::{Command, Stdio};

    use serde_json::json;

    use super::*;

    fn container(runtime: &str, pid: u32) -> ContainerDetail {
        let json = json!({"HostConfig": {"Runtime": runtime}, "State": {"Pid": pid}});
        serde_json::from_value(json).unwrap()
    }

    #[test]
    fn gvisor_is_recognised_by_its_runtime_name_or_its_process() {
        let own = std::process::id();
        assert!(!is_gvisor(&container("runc", own)));
        assert!(is_gvisor(&container("io.containerd.runsc.v1", own)));

        let mut sandbox = Command::new("sh")
            .arg0("runsc-sandbox")
            .args(["-c", "echo; read line"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        // The command line is in place once the process has produced output.
        std::io::Read::read_exact(sandbox.stdout.as_mut().unwrap(), &mut [0]).unwrap();
        assert!(is_gvisor(&container("secure", sandbox.id())));
        sandbox.wait().unwrap();
    }
}
