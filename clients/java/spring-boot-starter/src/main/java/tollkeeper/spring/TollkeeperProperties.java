package tollkeeper.spring;

import java.time.Duration;
import java.util.List;
import org.springframework.boot.context.properties.ConfigurationProperties;
import org.springframework.boot.context.properties.bind.ConstructorBinding;
import org.springframework.boot.context.properties.bind.DefaultValue;
import tollkeeper.WhenUnavailable;

/**
 * The {@code tollkeeper.*} properties.
 *
 * @param enabled whether to create the client and the filters
 * @param api the API of the policy that limits the whole application, as API or API/CLASS
 * @param servers the address of a server, or of every node, as HOST:PORT or unix:/PATH
 * @param timeout the maximum time to wait for a decision, including retries
 * @param token the token of a principal
 * @param tokenFile a file that contains the token
 * @param certs a directory that "tollkeeper cert client" created, which enables TLS
 * @param whenUnavailable whether to fail open or closed while the policy is unknown
 * @param preferLeader whether the client switches to the Raft leader
 * @param filter the settings of the web filter
 * @param login the settings of the check before a form login
 * @param ssl the settings of TLS with an SSL bundle
 */
@ConfigurationProperties("tollkeeper")
public record TollkeeperProperties(
    @DefaultValue("true") boolean enabled,
    String api,
    @DefaultValue("127.0.0.1:7440") List<String> servers,
    @DefaultValue("2s") Duration timeout,
    String token,
    String tokenFile,
    String certs,
    @DefaultValue("allow") WhenUnavailable whenUnavailable,
    @DefaultValue("true") boolean preferLeader,
    @DefaultValue Filter filter,
    @DefaultValue Login login,
    @DefaultValue Ssl ssl) {

  /** Creates the properties. */
  @ConstructorBinding
  public TollkeeperProperties {}

  /** Creates properties without a login check and without an SSL bundle. */
  public TollkeeperProperties(
      boolean enabled,
      String api,
      List<String> servers,
      Duration timeout,
      String token,
      String tokenFile,
      String certs,
      WhenUnavailable whenUnavailable,
      boolean preferLeader,
      Filter filter) {
    this(
        enabled,
        api,
        servers,
        timeout,
        token,
        tokenFile,
        certs,
        whenUnavailable,
        preferLeader,
        filter,
        new Login(null, "/login", "username"),
        new Ssl(null));
  }

  /**
   * The settings of the web filter.
   *
   * @param enabled whether to register the filter
   * @param order the filter's order. The default is just before Spring Security
   * @param delayedMax the maximum number of delayed requests. The default is 100 for Spring MVC,
   *     and 10,000 for WebFlux
   * @param exemptProbes whether the actuator's liveness and readiness probes bypass the filter
   */
  public record Filter(
      @DefaultValue("true") boolean enabled,
      @DefaultValue("-101") int order,
      Integer delayedMax,
      @DefaultValue("true") boolean exemptProbes) {
    /** Creates the settings. */
    @ConstructorBinding
    public Filter {}

    /** Creates settings that exempt the probes. */
    public Filter(boolean enabled, int order, Integer delayedMax) {
      this(enabled, order, delayedMax, true);
    }
  }

  /**
   * The settings of the check before a form login.
   *
   * @param api the API of the policy that limits login attempts, as API or API/CLASS
   * @param path the path to which the login form is posted
   * @param usernameParameter the form's field for the user name
   */
  public record Login(
      String api,
      @DefaultValue("/login") String path,
      @DefaultValue("username") String usernameParameter) {}

  /**
   * The settings of TLS with an SSL bundle.
   *
   * @param bundle the name of an SSL bundle, which enables TLS
   */
  public record Ssl(String bundle) {}

  /** Returns a description without the token. */
  @Override
  public String toString() {
    return "TollkeeperProperties[api=" + api + ", servers=" + servers + "]";
  }
}
