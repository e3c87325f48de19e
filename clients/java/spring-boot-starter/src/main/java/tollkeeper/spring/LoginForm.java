package tollkeeper.spring;

import java.util.Map;
import java.util.Set;

/** The login form that {@code tollkeeper.login.*} describes. */
record LoginForm(TollkeeperProperties.Login settings) {
  /** The order of the login filter: before Spring Security, and the main filter's default. */
  static final int FILTER_ORDER = -102;

  /** A way in which Spring Security accepts a password. */
  enum Mechanism {
    FORM,
    BASIC
  }

  LoginForm {
    if (!settings.path().startsWith("/")) {
      throw new IllegalArgumentException(
          "tollkeeper.login.path must start with /, but is \"" + settings.path() + "\"");
    }
  }

  /** Returns whether a request submits the form, given its decoded path. */
  boolean isSubmittedBy(String method, String path) {
    return method.equalsIgnoreCase("POST") && path.equals(settings.path());
  }

  /** Trims the name as Spring Security does. Otherwise, each added space would reset a lockout. */
  Map<String, String> attributes(String username) {
    return username == null ? Map.of() : Map.of("username", username.trim());
  }

  /** Warns if Spring Security accepts passwords in a way that the login filter does not check. */
  void warnAboutMechanisms(Set<Mechanism> enabled) {
    if (settings.api() == null) {
      return;
    }
    if (!enabled.contains(Mechanism.FORM)) {
      Log.warn(
          "tollkeeper.login.api is set, but Spring Security has no form login: check and report"
              + " other logins with TollkeeperClient");
    }
    if (enabled.contains(Mechanism.BASIC)) {
      Log.warn(
          "HTTP Basic bypasses the limits of tollkeeper.login.api, so a caller can keep guessing"
              + " passwords during a lockout: enable only formLogin in Spring Security");
    }
  }

  /** Warns if a request that Spring Security has treated as a form login was not checked. */
  void warnIfUnchecked(String method, String path) {
    if (settings.api() != null && !isSubmittedBy(method, path)) {
      Log.warnOnce(
          "a form login was not checked, because it was not posted to "
              + settings.path()
              + ": set tollkeeper.login.path to the form's path");
    }
  }
}
