package tollkeeper;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.SocketAddress;
import java.net.UnixDomainSocketAddress;
import java.net.UnknownHostException;
import java.util.List;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.Stream;

/** A server's address. For a Unix socket, the host is the path and the port is 0. */
record Address(String text, String host, int port) {
  private static final int SOCKET_PATH_BYTES_MAX = 107;
  private static final Pattern UNIX = Pattern.compile("unix:(?://)?(/[^/,\\x00][^,\\x00]*)");
  private static final Pattern TCP =
      Pattern.compile("(?:\\[([^\\s/,\\]]+)]|([^\\s/,:\\[\\]]+)):(\\d{1,5})");

  static Address parse(String text) {
    Matcher unix = UNIX.matcher(text);
    if (unix.matches()) {
      if (unix.group(1).getBytes(UTF_8).length > SOCKET_PATH_BYTES_MAX) {
        throw new IllegalArgumentException(
            "the path of a socket may have " + SOCKET_PATH_BYTES_MAX + " bytes: " + text);
      }
      return new Address(text, unix.group(1), 0);
    }
    Matcher tcp = TCP.matcher(text);
    int port = tcp.matches() ? Integer.parseInt(tcp.group(3)) : 0;
    if (port < 1 || port > 0xFFFF) {
      throw new IllegalArgumentException(
          "a server must be HOST:PORT or unix:/PATH, but is \"" + text + "\"");
    }
    return new Address(text, tcp.group(1) != null ? tcp.group(1) : tcp.group(2), port);
  }

  boolean isUnix() {
    return port == 0;
  }

  /** Looks up the host's addresses, which may block. */
  List<SocketAddress> resolve() throws UnknownHostException {
    if (isUnix()) {
      return List.of(UnixDomainSocketAddress.of(host));
    }
    return Stream.of(InetAddress.getAllByName(host))
        .<SocketAddress>map(address -> new InetSocketAddress(address, port))
        .toList();
  }
}
