//! What the threads of a process are doing (proc_pid_stat(5)).

use std::time::Duration;
use std::{fs, io};

use nix::time::clock_getcpuclockid;
use nix::unistd::Pid;

/// A sample of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Activity {
    /// The CPU time that it has used so far.
    pub cpu_time: Duration,
    /// Whether a thread wants a CPU, waits for the disk or a lock in the kernel, or is being debugged.
    pub is_held_up: bool,
}

impl Activity {
    /// Samples a process. The state of the thread `observer` does not count.
    ///
    /// # Errors
    /// Fails if the process has ended.
    pub fn of(process: Pid, observer: Pid) -> io::Result<Self> {
        let mut is_held_up = false;
        for thread in fs::read_dir(format!("/proc/{process}/task"))? {
            let thread = thread?;
            if thread.file_name() == *observer.to_string() {
                continue;
            }

            // The thread may have ended since it was listed.
            let stat = fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
            let (_, state) = stat.rsplit_once(") ").unwrap_or_default();
            is_held_up |= state.starts_with(['R', 'D', 't']);
        }

        Ok(Self {
            cpu_time: clock_getcpuclockid(process)?.now()?.into(),
            is_held_up,
        })
    }
}
