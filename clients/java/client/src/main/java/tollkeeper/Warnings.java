package tollkeeper;

import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.HashSet;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.regex.Pattern;

/**
 * A rate-limited logger. The first failure of each topic is logged immediately, and further
 * failures are summarized once per interval. Thread-safe.
 */
final class Warnings {
  private static final System.Logger LOGGER = System.getLogger("tollkeeper");
  private static final long INTERVAL_NANOS = Duration.ofSeconds(10).toNanos();
  private static final int UNKNOWN_METERS_MAX = 64;
  private static final int MISCONFIGURED_APIS_MAX = 64;
  private static final Pattern CONTROL = Pattern.compile("[\\p{Cc}\\p{Zl}\\p{Zp}]");

  enum Topic {
    ALLOWED("no decision, so the request was allowed"),
    DENIED("no decision, so the request was denied"),
    SERVER_FAILED_OPEN("the server failed open, so the request was allowed"),
    LOCAL_FALLBACK("a node gave a local answer (local fallback), so the request was allowed"),
    MISCONFIGURED("the configuration was rejected, so the request was denied"),
    INVALID_REQUEST("an attribute or a cost is invalid, so the request was denied"),
    NOT_PREPARED("cannot read the policy"),
    NOT_RELOADED("cannot read the certificates or the token, so the old ones stay in use"),
    NOT_RENEWED("a permit could not be renewed"),
    NOT_RELEASED("a permit could not be released, or a reservation could not be cancelled"),
    NOT_REPORTED("a report could not be sent"),
    STATUS_ASSUMED("a request has no response, so an assumed status was reported"),
    NOT_SETTLED("a settlement got no response, so the client keeps trying"),
    LISTENER_FAILED("the decision listener failed");

    private final String message;

    Topic(String message) {
      this.message = message;
    }

    private boolean isMissingDecision() {
      return compareTo(LOCAL_FALLBACK) <= 0;
    }
  }

  /** The failures that share a log line. The API is null if they are counted across all APIs. */
  private record Key(Topic topic, String api) {}

  /** The failures of one key since the last log line. */
  private static final class Tally {
    long count;
    String reason;
  }

  private final EventLoop loop;
  private final Map<Key, Tally> tallies = new LinkedHashMap<>();
  private final Set<String> unknownMeters = new HashSet<>();
  private final Set<String> loggedOnce = ConcurrentHashMap.newKeySet();
  private volatile boolean lacksDecisions;

  /** The APIs that have had no decision since a line about their rejected configuration. */
  private final Set<String> misconfiguredApis = ConcurrentHashMap.newKeySet();

  Warnings(EventLoop loop) {
    this.loop = loop;
  }

  /** Logs a line. Control characters are replaced, because callers choose some of the text. */
  static void log(String message) {
    LOGGER.log(Level.WARNING, "tollkeeper: " + CONTROL.matcher(message).replaceAll("?"));
  }

  static void logBug(Throwable bug) {
    LOGGER.log(Level.ERROR, "tollkeeper: unexpected failure on the I/O thread", bug);
  }

  void warn(Topic topic, String reason) {
    count(new Key(topic, null), reason);
  }

  /** Logs a failed call. A rejected configuration may affect one API, so it is counted by API. */
  synchronized void warn(Topic topic, String api, String reason) {
    boolean hasRoom =
        misconfiguredApis.size() < MISCONFIGURED_APIS_MAX || misconfiguredApis.contains(api);
    count(new Key(topic, topic == Topic.MISCONFIGURED && hasRoom ? api : null), reason);
  }

  void onFailure(CompletableFuture<?> call, Topic topic) {
    call.whenComplete(
        (value, failure) -> {
          if (failure != null) {
            warn(topic, Futures.unwrap(failure).getMessage());
          }
        });
  }

  /** Logs a configuration mistake that recurs on every request. The message must be a constant. */
  void once(String message) {
    if (loggedOnce.add(message)) {
      log(message);
    }
  }

  void unknownMeters(Set<String> meters, Set<String> known) {
    for (String meter : meters) {
      if (!known.contains(meter)) {
        unknownMeter(meter, known);
      }
    }
  }

  /**
   * Records an exact decision, and logs the recovery if decisions were missing. Any decision ends
   * an outage, but a rejected configuration may affect only one API.
   */
  void recordDecision(String api) {
    if (lacksDecisions) {
      lacksDecisions = false;
      LOGGER.log(Level.INFO, "tollkeeper: decisions are back");
    }
    if (misconfiguredApis.contains(api)) {
      endMisconfiguration(api);
    }
  }

  /** Logs and resets all tallies, so that the next failure of each topic is logged immediately. */
  synchronized void flush() {
    tallies.forEach(this::write);
    tallies.clear();
  }

  private synchronized void unknownMeter(String meter, Set<String> known) {
    if (unknownMeters.size() < UNKNOWN_METERS_MAX && unknownMeters.add(meter)) {
      boolean isLast = unknownMeters.size() == UNKNOWN_METERS_MAX;
      String suffix = isLast ? "; further unknown meters are not logged" : "";
      log(
          "the meter "
              + meter
              + " is not charged, because the reservation has only "
              + known
              + suffix);
    }
  }

  /** Logs the remaining count before the recovery, because a later line would suggest a relapse. */
  private synchronized void endMisconfiguration(String api) {
    Key key = new Key(Topic.MISCONFIGURED, api);
    if (misconfiguredApis.contains(api)) {
      write(key, tallies.getOrDefault(key, new Tally()));
      misconfiguredApis.remove(api);
      LOGGER.log(Level.INFO, "tollkeeper: decisions are back for " + api);
    }
  }

  private synchronized void count(Key key, String reason) {
    boolean isFirst = !tallies.containsKey(key);
    Tally tally = tallies.computeIfAbsent(key, _ -> new Tally());
    tally.count++;
    tally.reason = reason;
    if (isFirst) {
      write(key, tally);
      loop.execute(() -> loop.schedule(INTERVAL_NANOS, () -> summarize(key, tally)));
    }
  }

  private synchronized void summarize(Key key, Tally tally) {
    if (tally.count == 0) {
      tallies.remove(key, tally);
    } else {
      write(key, tally);
      loop.schedule(INTERVAL_NANOS, () -> summarize(key, tally));
    }
  }

  private void write(Key key, Tally tally) {
    if (tally.count > 0) {
      log(key.topic().message + ": " + tally.reason + " (count=" + tally.count + ")");
      tally.count = 0;
      if (key.topic().isMissingDecision()) {
        lacksDecisions = true;
      } else if (key.api() != null) {
        misconfiguredApis.add(key.api());
      }
    }
  }
}
