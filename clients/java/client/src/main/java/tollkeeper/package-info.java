/**
 * A client for the Tollkeeper rate limiter. Start with {@link tollkeeper.TollkeeperClient}.
 *
 * <p>All connections, timers and retries of a client belong to one I/O thread. Unless its comment
 * says otherwise, a class that is not public is used only on that thread, and so has no locks.
 */
package tollkeeper;
