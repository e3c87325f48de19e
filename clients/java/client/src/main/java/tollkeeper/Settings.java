package tollkeeper;

import java.time.Duration;
import java.util.List;
import java.util.concurrent.Executor;

/** The validated settings of a client. The listener may be null. */
record Settings(
    List<Address> servers,
    Duration timeout,
    Credentials credentials,
    boolean hasToken,
    boolean prefersLeader,
    WhenUnavailable whenUnavailable,
    Executor executor,
    DecisionListener listener,
    boolean isOff) {}
