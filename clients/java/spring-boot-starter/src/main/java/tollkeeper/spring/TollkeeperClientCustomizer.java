package tollkeeper.spring;

import tollkeeper.TollkeeperClient;

/** A bean that changes the client's settings, after the properties have been applied. */
@FunctionalInterface
public interface TollkeeperClientCustomizer {
  /** Changes the builder, for example to set an SSL context. */
  void customize(TollkeeperClient.Builder builder);
}
