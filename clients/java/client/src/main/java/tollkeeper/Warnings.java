package tollkeeper;

import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.EnumMap;
import java.util.HashSet;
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

  /** The failures of one topic since the last log line. */
  private static final class Tally {
    long count;
    String reason;
    String api;
  }

  private final EventLoop loop;
  private final Map<Topic, Tally> tallies = new EnumMap<>(Topic.class);
  private final Set<String> unknownMeters = new HashSet<>();
  private final Set<String> loggedOnce = ConcurrentHashMap.newKeySet();
  private volatile boolean lacksDecisions;

  /** The API in the last line about a rejected configuration, until that API gets a decision. */
  private volatile String misconfiguredApi;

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
    warn(topic, null, reason);
  }

  /** Logs a failure of a call to an API. Only {@link Topic#MISCONFIGURED} needs the API. */
  synchronized void warn(Topic topic, String api, String reason) {
    final boolean isFirst = !tallies.containsKey(topic);
    Tally tally = tallies.computeIfAbsent(topic, unused -> new Tally());
    tally.count++;
    tally.reason = reason;
    tally.api = api;
    if (isFirst) {
      write(topic, tally);
      loop.execute(() -> loop.schedule(INTERVAL_NANOS, () -> summarize(topic, tally)));
    }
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
    if (api.equals(misconfiguredApi)) {
      misconfiguredApi = null;
      LOGGER.log(Level.INFO, "tollkeeper: decisions are back for " + api);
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

  private synchronized void summarize(Topic topic, Tally tally) {
    if (tally.count == 0) {
      tallies.remove(topic, tally);
    } else {
      write(topic, tally);
      loop.schedule(INTERVAL_NANOS, () -> summarize(topic, tally));
    }
  }

  private void write(Topic topic, Tally tally) {
    if (tally.count > 0) {
      log(topic.message + ": " + tally.reason + " (count=" + tally.count + ")");
      tally.count = 0;
      if (topic.isMissingDecision()) {
        lacksDecisions = true;
      } else if (topic == Topic.MISCONFIGURED) {
        misconfiguredApi = tally.api;
      }
    }
  }
}
