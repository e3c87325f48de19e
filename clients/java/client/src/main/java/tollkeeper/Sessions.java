package tollkeeper;

import java.util.ArrayList;
import java.util.BitSet;
import java.util.List;
import java.util.function.Consumer;

/**
 * The allocator of idempotency keys. A new key never pushes a key that is still in use out of the
 * server's deduplication window.
 */
final class Sessions {
  private static final int SESSIONS_MAX = 16;

  /** A sequence of keys. One bit per position in the window marks the calls in progress. */
  static final class Session {
    private final Responses.SessionGrant grant;
    private final BitSet inUse = new BitSet();
    private long lastSequence;
    private long keptAliveAt = System.nanoTime();

    private Session(Responses.SessionGrant grant) {
      this.grant = grant;
    }

    long number() {
      return grant.number();
    }

    private int position(long sequence) {
      return (int) (sequence % grant.window());
    }
  }

  /** An idempotency key. With mayForget, a quota share may decide the first attempt. */
  record Key(Session session, long sequence, boolean mayForget) {
    void free() {
      session.inUse.clear(session.position(sequence));
    }
  }

  /** The sessions, newest first. */
  private final List<Session> open = new ArrayList<>();

  /** The attempts that wait for another attempt to open a session, or null if none is opening. */
  private Signal opening;

  /** Passes a new key to the consumer, and first opens a session if that is necessary. */
  void acquire(Attempt attempt, Consumer<Key> then) {
    Key key = allocate();
    if (key != null) {
      then.accept(key);
    } else if (opening != null) {
      attempt.await(opening, () -> acquire(attempt, then));
    } else {
      Signal own = new Signal();
      opening = own;
      Runnable resumeOthers =
          () -> {
            if (opening == own) {
              opening = null;
              own.fire();
            }
          };
      attempt.onEnd(resumeOthers);
      open(
          attempt,
          () -> {
            // This attempt goes first, so that calls keep their order.
            then.accept(allocate());
            resumeOthers.run();
          });
    }
  }

  /** Opens a session. Calls in progress keep their keys if their session is evicted here. */
  void open(Attempt attempt, Runnable then) {
    attempt.call(
        Requests.session(),
        response -> {
          open.add(0, new Session(Responses.session(response)));
          if (open.size() > SESSIONS_MAX) {
            open.remove(SESSIONS_MAX);
          }
          then.run();
        });
  }

  /** Removes a session that the server no longer knows, together with all older sessions. */
  void forget(Session session) {
    int index = open.indexOf(session);
    if (index >= 0) {
      open.subList(index, open.size()).clear();
    }
  }

  private Key allocate() {
    for (Session session : open) {
      int position = session.position(session.lastSequence + 1);
      if (!session.inUse.get(position)) {
        session.inUse.set(position);
        // Decisions from quota shares do not keep a session alive, so some keys must reach the log.
        long now = System.nanoTime();
        boolean mayForget = now - session.keptAliveAt < session.grant.idle().toNanos() / 4;
        if (!mayForget) {
          session.keptAliveAt = now;
        }
        return new Key(session, ++session.lastSequence, mayForget);
      }
    }
    return null;
  }
}
