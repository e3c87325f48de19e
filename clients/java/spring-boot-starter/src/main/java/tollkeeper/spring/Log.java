package tollkeeper.spring;

import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;

/** The starter's warnings, which go to the client's logger. */
final class Log {
  private static final System.Logger LOGGER = System.getLogger("tollkeeper");
  private static final Set<String> LOGGED_ONCE = ConcurrentHashMap.newKeySet();

  private Log() {}

  static void warn(String message) {
    LOGGER.log(System.Logger.Level.WARNING, "tollkeeper: " + message);
  }

  /** Logs a problem that recurs on every request. The message must not depend on the request. */
  static void warnOnce(String message) {
    if (LOGGED_ONCE.add(message)) {
      warn(message);
    }
  }
}
