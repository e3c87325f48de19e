package tollkeeper;

/** The result of {@link TollkeeperClient#probe}. */
public enum Availability {
  /** A node responds. */
  AVAILABLE,
  /** The cluster has no quorum, so one node decides from its own copy of the counters. */
  LOCAL_FALLBACK,
  /** No node responds. */
  UNAVAILABLE,
  /** The API, class, token or certificate is rejected. */
  MISCONFIGURED
}
