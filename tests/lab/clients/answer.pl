#!/usr/bin/perl
# Responds on TCP and UDP port 80 with its own identity and the client's address. After SIGTERM it
# keeps serving for WAIT seconds, on the same clock as limit_ms in hosts.sh. Uses only builtins,
# because the test image has no Perl modules, not even strict.

my $wait = $ARGV[0] // 2;
my ($inet, $stream, $datagram, $level, $reuse) = (2, 1, 2, 1, 2);
my $any = pack 'S n x4 x8', $inet, 80;

sub now {
  open my $file, '<', '/proc/pressure/cpu' or return time;
  time - (<$file> =~ /total=(\d+)/ ? $1 / 1e6 * 3 / 4 : 0);
}

sub address { join '.', unpack 'x4 C4', $_[0] }

socket my $tcp, $inet, $stream, 0 or die "socket: $!";
setsockopt $tcp, $level, $reuse, 1;
bind $tcp, $any or die "bind: $!";
listen $tcp, 4096 or die "listen: $!";
socket my $udp, $inet, $datagram, 0 or die "socket: $!";
bind $udp, $any or die "bind: $!";

my $end;
$SIG{TERM} = sub { $end //= now() + $wait };
$SIG{PIPE} = $SIG{CHLD} = 'IGNORE';
until (defined $end and now() > $end) {
  my $ready = '';
  vec($ready, fileno $_, 1) = 1 for $tcp, $udp;
  next unless select($ready, undef, undef, 0.2) > 0;
  if (vec $ready, fileno $tcp, 1) {
    my $peer = accept my $connection, $tcp or next;
    my $me = address(getsockname $connection);
    syswrite $connection, "$me " . address($peer) . "\n";
    # With HOLD, a child process keeps the connection open and responds to each further line.
    if ($ENV{HOLD} and !fork) {
      while (sysread $connection, my $line, 1000) { syswrite $connection, "$me\n" }
      exit;
    }
    close $connection;
  }
  if (vec $ready, fileno $udp, 1) {
    my $peer = recv $udp, my $question, 2000, 0;
    next unless defined $peer;
    # A wildcard socket does not know the destination address, so send the hostname.
    send $udp, "$ENV{HOSTNAME} " . address($peer) . "\n", 0, $peer;
  }
}
