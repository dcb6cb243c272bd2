//! Finds the process that is using a UDP port.

use std::{fs, io};

use super::netns::NetNs;
use super::processes;

/// The UDP socket tables of the calling thread's network namespace.
const TABLES: [&str; 2] = ["/proc/thread-self/net/udp", "/proc/thread-self/net/udp6"];

/// Returns the inode of a socket bound to this UDP port in `namespace`, if there is one.
///
/// # Errors
/// Fails if the socket tables cannot be read.
pub fn udp_socket(namespace: &NetNs, port: u16) -> io::Result<Option<u64>> {
    namespace.run(|| {
        for table in TABLES {
            let text = match fs::read_to_string(table) {
                Ok(text) => text,
                // The `udp6` table is missing on hosts without IPv6.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => return Err(error),
            };

            if let Some(socket) = socket_in(&text, port) {
                return Ok(Some(socket));
            }
        }
        Ok(None)
    })?
}

/// Describes the process that owns a socket inode, for example `dnsmasq (process 811)`.
///
/// Returns `None` if no process visible in `/proc` has the socket open.
pub fn process_of(socket: u64) -> Option<String> {
    let link = format!("socket:[{socket}]");
    let process = processes::all().find(|process| has_open(*process, &link))?;
    let name = fs::read_to_string(format!("/proc/{process}/comm")).ok()?;
    Some(format!("{} (process {process})", name.trim()))
}

fn has_open(process: u32, link: &str) -> bool {
    let Ok(files) = fs::read_dir(format!("/proc/{process}/fd")) else {
        return false;
    };
    files
        .flatten()
        .filter_map(|file| fs::read_link(file.path()).ok())
        .any(|target| target.as_os_str() == link)
}

/// Returns the inode of the socket with this local port in a socket table.
///
/// Each line has the form `SLOT: ADDRESS:PORT REMOTE STATE QUEUES TIMER RETRANSMITS UID TIMEOUT
/// INODE ...`, with the port in hexadecimal (`udp4_format_sock` in net/ipv4/udp.c).
fn socket_in(table: &str, port: u16) -> Option<u64> {
    table.lines().skip(1).find_map(|line| {
        let mut fields = line.split_whitespace();
        let (_, local_port) = fields.nth(1)?.rsplit_once(':')?;
        if u16::from_str_radix(local_port, 16) != Ok(port) {
            return None;
        }

        let inode = fields.nth(7)?;
        inode.parse().ok()
    })
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, UdpSocket};

    use super::*;

    #[test]
    fn owner_of_a_port_is_found() {
        let namespace = NetNs::current().unwrap();
        let mine = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = mine.local_addr().unwrap().port();
        let socket = udp_socket(&namespace, port).unwrap().unwrap();
        let process = process_of(socket).unwrap();
        let own = format!("(process {})", std::process::id());
        assert!(process.ends_with(&own), "{process}");
    }

    #[test]
    fn socket_table_is_searched_by_port() {
        let table = "\
  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode ref pointer drops
  211: 0100007F:0035 00000000:0000 07 00000000:00000000 00:00000000 00000000   101        0 21011 2 0 0
  900: 00000000:1A80 00000000:0000 07 00000000:00000000 00:00000000 00000000     0        0 40388 2 0 0
";
        assert_eq!(socket_in(table, 6784), Some(40388));
        assert_eq!(socket_in(table, 6783), None);
    }
}
